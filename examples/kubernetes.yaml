# Three PostgreSQL servers that look after themselves, without an operator. docs/install/kubernetes.md
#
#   kubectl apply -f kubernetes.yaml
#
# Before that, set the password, the image and the size of the volumes. Clients connect to the Service pg-rw, which leads to the leader,
# or pg-ro, which leads to a follower.
apiVersion: v1
kind: Secret
metadata: {name: pg}
stringData:
  password: CHANGE-ME
---
# Names for the nodes, also while they are not ready: they find each other by them.
apiVersion: v1
kind: Service
metadata: {name: pg}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: pg}
  ports: [{name: postgres, port: 5432}]
---
# Every pod passes these connections on to the leader, so nothing has to change here when another one leads.
apiVersion: v1
kind: Service
metadata: {name: pg-rw}
spec:
  selector: {app: pg}
  ports: [{name: postgres, port: 5432, targetPort: leader}]
---
apiVersion: v1
kind: Service
metadata: {name: pg-ro}
spec:
  selector: {app: pg}
  ports: [{name: postgres, port: 5432, targetPort: follower}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pg}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: pg}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pg}
spec:
  serviceName: pg
  replicas: 3
  # The nodes need each other to begin.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: pg}}
  template:
    metadata: {labels: {app: pg}}
    spec:
      # A leader hands over before it stops.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: pg}}}
      - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: pg}}}
      containers:
      - name: postgres
        image: biha
        # Settings of PostgreSQL: args: [-c, shared_buffers=1GB]
        env:
        - {name: BIHA_NODES, value: pg-0.pg pg-1.pg pg-2.pg}
        - {name: POSTGRES_PASSWORD_FILE, value: /secret/password}
        # The same directory in the volume for every version of PostgreSQL
        - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
        ports:
        - {name: postgres, containerPort: 5432}
        - {name: leader, containerPort: 5000}
        - {name: follower, containerPort: 5001}
        - {name: http, containerPort: 8008}
        # The first start may have to copy the leader: this allows a day.
        startupProbe: {httpGet: {path: /liveness, port: http}, periodSeconds: 1, failureThreshold: 86400}
        livenessProbe: {httpGet: {path: /liveness, port: http}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 12}
        # While nobody leads no pod is ready, and a Service without any refuses clients. They can rather wait: hence the ten seconds.
        readinessProbe: {httpGet: {path: /readiness, port: http}, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 10}
        securityContext:
          readOnlyRootFilesystem: true
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
        resources:
          requests: {cpu: 250m, memory: 512Mi}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql/data}
        - {name: run, mountPath: /run/postgresql}
        - {name: run, mountPath: /tmp}
        - {name: shm, mountPath: /dev/shm}
        - {name: secret, mountPath: /secret}
      volumes:
      - {name: run, emptyDir: {}}
      - {name: shm, emptyDir: {medium: Memory}}
      - {name: secret, secret: {secretName: pg}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 10Gi}}
