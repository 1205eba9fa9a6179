# An application with "bihactl proxy" as a sidecar, in the namespace of examples/kubernetes.yaml. Needs Kubernetes 1.29. docs/install/kubernetes.md
#
# The application reaches the leader at 127.0.0.1:5000, and a follower at 127.0.0.1:5001. Set both images, and the application's command.
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      initContainers:
      - name: proxy
        image: biha
        # A sidecar: it starts before the application, and stops after it.
        restartPolicy: Always
        command: [bihactl, proxy, --nodes, "pg-0.pg:8008,pg-1.pg:8008,pg-2.pg:8008", --http-listen, "*:8009"]
        # Not /health: a restart of the proxy does not help while the cluster has no leader.
        startupProbe: {httpGet: {path: /liveness, port: 8009}, periodSeconds: 1, failureThreshold: 60}
        livenessProbe: {httpGet: {path: /liveness, port: 8009}, timeoutSeconds: 5}
        securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      containers:
      - name: application
        image: biha
        command: [sh, -c, 'trap exit TERM; sleep infinity & wait']
        env:
        - {name: PGHOST, value: 127.0.0.1}
        - {name: PGPORT, value: "5000"}
        - {name: PGUSER, value: postgres}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: pg, key: password}}}
        securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
