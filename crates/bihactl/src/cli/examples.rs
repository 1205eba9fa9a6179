//! The examples in the help of each command.

/// A purpose, and the command line for it. The help continues the command line after each line break.
type Example = (&'static str, &'static str);

pub(super) const EXAMPLES: &[(&str, &[Example])] = &[
    (
        "bihactl status",
        &[
            ("Show the cluster of the local node", "bihactl status -D /data/pg"),
            (
                "Wait until a remote cluster has settled",
                "bihactl status --host db1,db2,db3 -U postgres --wait",
            ),
        ],
    ),
    (
        "bihactl doctor",
        &[
            ("List what endangers the next failover", "bihactl doctor -D /data/pg"),
            ("Also list the checks that passed", "bihactl doctor -D /data/pg --all"),
        ],
    ),
    (
        "bihactl history",
        &[
            ("Show the last 20 events", "bihactl history -D /data/pg --last 20"),
            ("Show only the changes of leader", "bihactl history -D /data/pg --event FAILOVER,SWITCHOVER"),
        ],
    ),
    (
        "bihactl verify",
        &[
            (
                "Compare all databases, with a limit on the read rate",
                "bihactl verify -D /data/pg --max-rate 50MB",
            ),
            ("Compare one table", "bihactl verify -D /data/pg --database shop --table orders"),
        ],
    ),
    (
        "bihactl verify-wal",
        &[
            ("Check the node's WAL and the archive", "bihactl verify-wal -D /data/pg"),
            (
                "Check the archive from the first WAL file of the oldest backup",
                "bihactl verify-wal -D /data/pg --from 000000010000000000000042",
            ),
        ],
    ),
    (
        "bihactl report",
        &[
            ("Write biha-report.tar.gz", "bihactl report -D /data/pg"),
            (
                "Choose the archive's name, and include another log",
                "bihactl report -D /data/pg -o incident.tar.gz --log journal.txt",
            ),
        ],
    ),
    (
        "bihactl init",
        &[
            (
                "Create and start a new cluster",
                "bihactl init -D /data/pg --host db1 --magic-file magic --start",
            ),
            (
                "Check whether an existing server can be converted",
                "bihactl init --convert -D /data/pg --host db1 --dry-run",
            ),
        ],
    ),
    (
        "bihactl add",
        &[
            (
                "Add and start a follower",
                "bihactl add -D /data/pg -I 2 --host db2 --magic-file magic --start",
            ),
            (
                "Add and start a referee",
                "bihactl add --mode referee -D /data/pg -I 3 --host db3\n--magic-file magic --start",
            ),
        ],
    ),
    (
        "bihactl remove",
        &[
            ("Remove node 3 from the cluster", "bihactl remove -D /data/pg --id 3"),
            (
                "Then, on its host, turn the stopped server into plain PostgreSQL",
                "bihactl remove -D /data/pg",
            ),
        ],
    ),
    (
        "bihactl follow",
        &[
            (
                "Stream from another site",
                "bihactl follow -D /data/pg --source 'host=db1,db2,db3 user=replicator'",
            ),
            ("Check the standby", "bihactl follow -D /data/pg --check"),
            ("On the leader, let the other site take over", "bihactl follow -D /data/pg --demote"),
        ],
    ),
    (
        "bihactl clone",
        &[
            (
                "Check a snapshot, and show the planned steps",
                "bihactl clone -D /data/copy --host test1 --dry-run",
            ),
            (
                "Turn the snapshot into a new cluster, and start it",
                "bihactl clone -D /data/copy --host test1 --magic-file magic --start",
            ),
        ],
    ),
    (
        "bihactl run",
        &[
            ("Run the node that the environment describes", "bihactl run"),
            ("Pass settings to the server", "bihactl run -c shared_buffers=1GB -c max_connections=200"),
        ],
    ),
    (
        "bihactl switchover",
        &[
            ("Make node 2 the leader", "bihactl switchover -D /data/pg --to 2"),
            (
                "Give open transactions 30 seconds, and cancel if one needs longer",
                "bihactl switchover -D /data/pg --drain 30 --on-drain-timeout cancel",
            ),
        ],
    ),
    (
        "bihactl restart",
        &[
            ("Restart all servers, the leader last", "bihactl restart -D /data/pg --rolling"),
            (
                "Apply pending settings during the night",
                "bihactl restart -D /data/pg --rolling --if-pending --at 'tomorrow 04:00'",
            ),
        ],
    ),
    (
        "bihactl service-mode",
        &[
            ("Suspend automatic failover", "bihactl service-mode on -D /data/pg"),
            ("Resume automatic failover", "bihactl service-mode off -D /data/pg"),
        ],
    ),
    (
        "bihactl drill",
        &[
            ("Show the planned switchovers", "bihactl drill -D /data/pg --dry-run"),
            ("Run the drill without confirmation, and print JSON", "bihactl drill -D /data/pg --yes --json"),
        ],
    ),
    (
        "bihactl upgrade",
        &[
            (
                "Check this host",
                "bihactl upgrade -D /data/pg --to-bindir /usr/lib/postgresql/18/bin\n--dry-run",
            ),
            (
                "Upgrade, with the same command on every host",
                "bihactl upgrade -D /data/pg --to-bindir /usr/lib/postgresql/18/bin",
            ),
        ],
    ),
    (
        "bihactl settings",
        &[
            ("Show the cluster parameters", "bihactl settings show -D /data/pg"),
            (
                "Make commits survive the loss of a node",
                "bihactl settings set -D /data/pg biha.durability=node",
            ),
        ],
    ),
    (
        "bihactl settings show",
        &[
            ("Show the cluster parameters", "bihactl settings show -D /data/pg"),
            (
                "Save all settings for \"bihactl settings apply\"",
                "bihactl settings show -D /data/pg --all >cluster.conf",
            ),
        ],
    ),
    (
        "bihactl settings set",
        &[
            (
                "Set two parameters on all nodes",
                "bihactl settings set -D /data/pg work_mem=64MB max_connections=200",
            ),
            ("Prefer node 2 in elections", "bihactl settings set -D /data/pg --node 2 biha.node_priority=0"),
        ],
    ),
    (
        "bihactl settings reset",
        &[
            ("Remove a cluster parameter", "bihactl settings reset -D /data/pg work_mem"),
            (
                "Show the effect of removing two parameters",
                "bihactl settings reset -D /data/pg work_mem max_connections --dry-run",
            ),
        ],
    ),
    (
        "bihactl settings diff",
        &[
            (
                "Compare a file with the cluster parameters",
                "bihactl settings diff -D /data/pg -f cluster.conf",
            ),
            ("Compare version 3 with the cluster parameters", "bihactl settings diff -D /data/pg 3"),
        ],
    ),
    (
        "bihactl settings apply",
        &[
            (
                "Test a file without storing it",
                "bihactl settings apply -D /data/pg -f cluster.conf --dry-run",
            ),
            ("Apply the file", "bihactl settings apply -D /data/pg -f cluster.conf"),
        ],
    ),
    (
        "bihactl settings edit",
        &[
            ("Edit the parameters, and apply the result", "bihactl settings edit -D /data/pg"),
            ("Test the result without storing it", "bihactl settings edit -D /data/pg --dry-run"),
        ],
    ),
    (
        "bihactl settings history",
        &[
            ("List the versions", "bihactl settings history -D /data/pg"),
            ("List the versions as JSON", "bihactl settings history -D /data/pg --json"),
        ],
    ),
    (
        "bihactl settings rollback",
        &[
            (
                "Show what a return to version 3 would change",
                "bihactl settings rollback -D /data/pg 3 --dry-run",
            ),
            ("Return to version 3", "bihactl settings rollback -D /data/pg 3"),
        ],
    ),
    (
        "bihactl settings import",
        &[
            ("Show what would be imported", "bihactl settings import -D /data/pg --dry-run"),
            ("Import the leader's settings and client rules", "bihactl settings import -D /data/pg"),
        ],
    ),
    (
        "bihactl reload",
        &[
            ("Reload all nodes", "bihactl reload -D /data/pg"),
            ("Reload only node 2", "bihactl reload -D /data/pg --id 2"),
        ],
    ),
    (
        "bihactl encryption",
        &[
            ("Encrypt replication and copies", "bihactl encryption on -D /data/pg"),
            ("Stop encrypting them", "bihactl encryption off -D /data/pg"),
        ],
    ),
    (
        "bihactl rotate",
        &[
            ("Replace the members' password", "bihactl rotate password -D /data/pg"),
            ("Replace all secrets, for example after removing a node", "bihactl rotate all -D /data/pg"),
        ],
    ),
    (
        "bihactl generate",
        &[
            ("Write a configuration for HAProxy", "bihactl generate haproxy -D /data/pg >haproxy.cfg"),
            (
                "Show the connection settings for a Java application",
                "bihactl generate client -D /data/pg --driver jdbc",
            ),
        ],
    ),
    (
        "bihactl generate haproxy",
        &[
            ("Route to the servers", "bihactl generate haproxy -D /data/pg >haproxy.cfg"),
            (
                "Route to a PgBouncer on each member",
                "bihactl generate haproxy -D /data/pg --to-pgbouncer >haproxy.cfg",
            ),
        ],
    ),
    (
        "bihactl generate pgbouncer",
        &[
            (
                "Write the file for a pool in front of the proxy",
                "bihactl generate pgbouncer -D /data/pg >pgbouncer.ini",
            ),
            (
                "Write the file for a pool on node 2",
                "bihactl generate pgbouncer -D /data/pg --node 2 >pgbouncer.ini",
            ),
        ],
    ),
    (
        "bihactl generate keepalived",
        &[
            (
                "Keep an address on the leader",
                "bihactl generate keepalived -D /data/pg --virtual-ip 10.0.0.100/24\n--interface eth0 >keepalived.conf",
            ),
            (
                "Keep an address on a host with a working HAProxy",
                "bihactl generate keepalived -D /data/pg --virtual-ip 10.0.0.100/24\n--interface eth0 --for haproxy >keepalived.conf",
            ),
        ],
    ),
    (
        "bihactl generate barman",
        &[
            ("Write the file for a Barman server", "bihactl generate barman -D /data/pg >pg.conf"),
            (
                "Take the backups from a node of one site",
                "bihactl generate barman -D /data/pg --site north >pg.conf",
            ),
        ],
    ),
    (
        "bihactl generate client",
        &[
            (
                "Show the settings for psycopg",
                "bihactl generate client -D /data/pg --driver psycopg --database shop",
            ),
            (
                "Show the settings for Rails behind a proxy",
                "bihactl generate client -D /data/pg --driver rails --proxy proxy1:5000",
            ),
        ],
    ),
    (
        "bihactl generate prometheus",
        &[
            ("Write the scrape targets", "bihactl generate prometheus -D /data/pg >prometheus.yml"),
            ("Write the alerting rules", "bihactl generate prometheus --alerts >biha-alerts.yml"),
        ],
    ),
    (
        "bihactl proxy",
        &[
            ("Serve the applications on this host", "bihactl proxy --nodes db1:8008,db2:8008,db3:8008"),
            (
                "Serve other hosts too, and forward only to the leader",
                "bihactl proxy --nodes db1:8008,db2:8008,db3:8008 --listen '*'\n--follower-port off",
            ),
        ],
    ),
    (
        "bihactl vip",
        &[
            (
                "Hold an address while the local server is the leader",
                "bihactl vip --address 10.0.0.100/24 --interface eth0",
            ),
            (
                "Query the server at another HTTP address",
                "bihactl vip --address 10.0.0.100/24 --interface eth0 --http 10.0.0.1:8008",
            ),
        ],
    ),
    (
        "bihactl lost",
        &[
            (
                "On the former leader, write the lost rows to a directory",
                "bihactl lost -D /data/pg -o /var/tmp/lost",
            ),
            (
                "Use a base backup, if the node has been rewound",
                "bihactl lost -D /data/pg -o /var/tmp/lost\n--from-backup 'cp -a /backups/monday/. %d'",
            ),
        ],
    ),
    (
        "bihactl acknowledge",
        &[
            ("End the reports, after the lost rows have been reviewed", "bihactl acknowledge -D /data/pg"),
            (
                "From another host, accept that the database \"archive\" is read-only",
                "bihactl acknowledge --subject archive --host db1,db2,db3 -U postgres",
            ),
        ],
    ),
    (
        "bihactl reclone",
        &[
            ("Replace the database of node 3", "bihactl reclone -D /data/pg --id 3"),
            ("Do so without confirmation", "bihactl reclone -D /data/pg --id 3 --yes"),
        ],
    ),
    (
        "bihactl rejoin",
        &[
            ("On the removed node, check whether it can rejoin", "bihactl rejoin -D /data/pg --dry-run"),
            ("Return the node to its cluster", "bihactl rejoin -D /data/pg"),
        ],
    ),
    (
        "bihactl repair",
        &[
            ("Repair the pages that a node has failed to read", "bihactl repair -D /data/pg"),
            (
                "Search all files for corrupt pages, and only list them",
                "bihactl repair -D /data/pg --scan --dry-run",
            ),
        ],
    ),
    (
        "bihactl restore",
        &[
            (
                "Recover to a point in time, in a server on port 5999",
                "bihactl restore -D /data/pitr -p 5999\n--from-backup 'barman restore --get-wal pg latest %d'\n--target-time '2026-12-23 23:06:14+00'",
            ),
            (
                "Take the whole cluster back, on the leader's host",
                "bihactl restore --in-place -D /data/pg\n--from-backup 'barman restore --get-wal pg latest %d'\n--target-time '2026-12-23 23:06:14+00'",
            ),
            (
                "Test the latest backup against the cluster",
                "bihactl restore --verify -D /var/tmp/rehearsal --cluster /data/pg\n--from-backup 'barman restore --get-wal pg latest %d'",
            ),
        ],
    ),
    (
        "bihactl off",
        &[
            ("Show what would happen to this node", "bihactl off -D /data/pg --dry-run"),
            ("Disable biha on this node", "bihactl off -D /data/pg"),
        ],
    ),
    (
        "bihactl on",
        &[
            ("Enable biha again, first on the last leader", "bihactl on -D /data/pg"),
            (
                "Discard this server's writes, if another node has become the leader",
                "bihactl on -D /data/pg --discard",
            ),
        ],
    ),
];
