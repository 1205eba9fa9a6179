CREATE PROCEDURE biha."wait_for_lsn"("lsn" pg_lsn, "timeout" interval DEFAULT '10 s')
LANGUAGE c AS 'MODULE_PATHNAME', 'wait_for_lsn_wrapper';

CREATE FUNCTION "verify_step"(
    "request" TEXT
) RETURNS TEXT
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'verify_step_wrapper';

CREATE FUNCTION "verify"(
    "databases" TEXT[] DEFAULT NULL,
    "tables" TEXT[] DEFAULT NULL,
    "max_rate" bigint DEFAULT 0,
    "max_lag" interval DEFAULT '30 s',
    "progress" bool DEFAULT false
) RETURNS TABLE (
    "result" TEXT,
    "node" INT,
    "kind" TEXT,
    "database" TEXT,
    "relation" TEXT,
    "block" bigint,
    "count" bigint,
    "detail" TEXT,
    "hint" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'verify_wrapper';

CREATE FUNCTION "unloaded_files"() RETURNS TABLE (
    "file" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'unloaded_files_wrapper';

CREATE FUNCTION "try_parameters"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'try_parameters_wrapper';

CREATE FUNCTION "try_client_rules"() RETURNS void
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'try_client_rules_wrapper';

CREATE FUNCTION "topology"() RETURNS TABLE (
    "id" INT,
    "site" TEXT,
    "wal_source" INT,
    "round_trip" interval,
    "evicted" bool
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'topology_wrapper';

CREATE FUNCTION "switchover"(
    "id" INT,
    "drain" interval DEFAULT '2 s',
    "on_drain_timeout" TEXT DEFAULT 'terminate'
) RETURNS TABLE (
    "pid" INT,
    "usename" TEXT,
    "datname" TEXT,
    "application_name" TEXT,
    "age" interval
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'switchover_wrapper';

CREATE FUNCTION "status"() RETURNS TABLE (
    "id" INT,
    "leader_id" INT,
    "term" bigint,
    "online" bool,
    "state" TEXT,
    "last_known_state" TEXT,
    "since_last_hb" interval
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'status_wrapper';

CREATE FUNCTION "site_resilience"() RETURNS TABLE (
    "lost_site" TEXT,
    "takes_writes" bool,
    "leader_id" INT,
    "may_lose_bytes" bigint,
    "result" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'site_resilience_wrapper';

CREATE FUNCTION "set_voting_site"(
    "site" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_voting_site_wrapper';

CREATE FUNCTION "set_sync_standbys_min"(
    "count" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_sync_standbys_min_wrapper';

CREATE FUNCTION "set_sync_standbys"(
    "count" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_sync_standbys_wrapper';

CREATE FUNCTION "set_sync_sites"(
    "count" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_sync_sites_wrapper';

CREATE FUNCTION "set_ssn"(
    "ids" VARIADIC INT[]
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_ssn_wrapper';

CREATE FUNCTION "set_priority"(
    "id" INT,
    "priority" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_priority_wrapper';

CREATE FUNCTION "set_parameter"(
    "name" TEXT,
    "value" TEXT,
    "role" TEXT DEFAULT 'all'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_parameter_wrapper';

CREATE FUNCTION "set_nquorum_and_minnodes"(
    "nquorum" INT,
    "minnodes" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_nquorum_and_minnodes_wrapper';

CREATE FUNCTION "set_nquorum"(
    "nquorum" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_nquorum_wrapper';

CREATE FUNCTION "set_no_wal_on_follower"(
    "ms" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_no_wal_on_follower_wrapper';

CREATE FUNCTION "set_minnodes"(
    "minnodes" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_minnodes_wrapper';

CREATE FUNCTION "set_max_replay_lag"(
    "bound" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_max_replay_lag_wrapper';

CREATE FUNCTION "set_max_loss"(
    "bound" TEXT,
    "when_unavailable" TEXT DEFAULT 'wait'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_max_loss_wrapper';

CREATE FUNCTION "set_lossless"(
    "mode" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_lossless_wrapper';

CREATE FUNCTION "set_leader"(
    "id" INT,
    "dry_run" bool
) RETURNS TABLE (
    "requirement" TEXT,
    "value" TEXT,
    "fulfilled" bool
)
VOLATILE PARALLEL UNSAFE 
LANGUAGE c
AS 'MODULE_PATHNAME', 'would_set_leader_wrapper';

CREATE FUNCTION "set_leader"(
    "id" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_leader_wrapper';

CREATE FUNCTION "set_heartbeat_send_period"(
    "ms" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_heartbeat_send_period_wrapper';

CREATE FUNCTION "set_heartbeat_max_lost"(
    "count" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_heartbeat_max_lost_wrapper';

CREATE FUNCTION "set_encryption"(
    "enable" bool
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_encryption_wrapper';

CREATE FUNCTION "set_durability"(
    "level" TEXT,
    "when_unavailable" TEXT DEFAULT 'wait'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_durability_wrapper';

CREATE FUNCTION "set_client_rules"(
    "file" TEXT,
    "rules" TEXT[]
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_client_rules_wrapper';

CREATE FUNCTION "set_can_vote"(
    "id" INT,
    "can_vote" bool
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_can_vote_wrapper';

CREATE FUNCTION "set_can_be_leader"(
    "id" INT,
    "can_be_leader" bool
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_can_be_leader_wrapper';

CREATE FUNCTION "service_mode"(
    "enable" bool,
    "force" bool DEFAULT false
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'service_mode_wrapper';

CREATE FUNCTION "scheduled"() RETURNS TABLE (
    "operation" TEXT,
    "at" timestamp with time zone,
    "node" INT,
    "if_pending" bool,
    "running" bool,
    "current_node" INT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'scheduled_wrapper';

CREATE FUNCTION "schedule_switchover_from"(
    "leader" INT,
    "at" timestamp with time zone,
    "to_node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_switchover_from_wrapper';

CREATE FUNCTION "schedule_switchover"(
    "at" timestamp with time zone,
    "to_node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_switchover_wrapper';

CREATE FUNCTION "schedule_restart"(
    "at" timestamp with time zone,
    "if_pending" bool DEFAULT false,
    "node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_restart_wrapper';

CREATE FUNCTION "run_checks"(
    "databases" INT DEFAULT 8
) RETURNS TABLE (
    "name" TEXT,
    "passed" bool,
    "seen" TEXT,
    "skipped" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'run_checks_wrapper';

CREATE FUNCTION "rotation"() RETURNS TABLE (
    "secret" TEXT,
    "stage" TEXT,
    "waiting_for" INT[]
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rotation_wrapper';

CREATE FUNCTION "rotate"(
    "secret" TEXT,
    "force" bool DEFAULT false
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rotate_wrapper';

CREATE FUNCTION "rollback_parameters"(
    "version" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rollback_parameters_wrapper';

CREATE FUNCTION "restart"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'restart_wrapper';

CREATE FUNCTION "resilience"() RETURNS TABLE (
    "lost_id" INT,
    "takes_writes" bool,
    "leader_id" INT,
    "may_lose_bytes" bigint,
    "result" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'resilience_wrapper';

CREATE FUNCTION "reset_parameter"(
    "name" TEXT,
    "role" TEXT DEFAULT 'all'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reset_parameter_wrapper';

CREATE FUNCTION "reset_node_error"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reset_node_error_wrapper';

CREATE FUNCTION "repair_verification"() RETURNS TABLE (
    "state" TEXT,
    "detail" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'repair_verification_wrapper';

CREATE FUNCTION "repair_block"(
    "path" TEXT,
    "block" bigint
) RETURNS TABLE (
    "node_id" INT,
    "damage" TEXT,
    "source_id" INT
)
VOLATILE PARALLEL UNSAFE 
LANGUAGE c
AS 'MODULE_PATHNAME', 'repair_block_of_file_wrapper';

CREATE FUNCTION "repair_block"(
    "relation" regclass,
    "fork" TEXT,
    "block" bigint
) RETURNS TABLE (
    "node_id" INT,
    "damage" TEXT,
    "source_id" INT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'repair_block_wrapper';

CREATE FUNCTION "remove_node"(
    "id" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'remove_node_wrapper';

CREATE FUNCTION "remove_from_ssn"(
    "id" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'remove_from_ssn_wrapper';

CREATE FUNCTION "reload"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reload_wrapper';

CREATE FUNCTION "reclone_follower"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reclone_follower_wrapper';

CREATE FUNCTION "reclone"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reclone_wrapper';

CREATE FUNCTION "problems"() RETURNS TABLE (
    "code" TEXT,
    "severity" TEXT,
    "node" INT,
    "subject" TEXT,
    "since" timestamp with time zone,
    "detail" TEXT,
    "remedy" TEXT,
    "command" TEXT,
    "reported_by" INT
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'problems_wrapper';

CREATE FUNCTION "probe_failures"() RETURNS TABLE (
    "id" INT,
    "failed_check" TEXT,
    "detail" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'probe_failures_wrapper';

CREATE PROCEDURE biha."prewarm"("timeout" interval DEFAULT '10 min')
LANGUAGE c AS 'MODULE_PATHNAME', 'prewarm_wrapper';

CREATE FUNCTION "parameter_status"() RETURNS TABLE (
    "version" INT,
    "refused_version" INT,
    "error" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'parameter_status_wrapper';

CREATE FUNCTION "open_transactions"() RETURNS TABLE (
    "pid" INT,
    "usename" TEXT,
    "datname" TEXT,
    "application_name" TEXT,
    "age" interval
)
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'open_transactions_wrapper';

CREATE FUNCTION "nodes"() RETURNS TABLE (
    "id" INT,
    "host" TEXT,
    "port" INT,
    "state" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'nodes_wrapper';

CREATE FUNCTION biha."error_details"() RETURNS TABLE (
    "type" TEXT, "message" TEXT, "end_lsn" TEXT, "timeline" BIGINT, "leader_id" INT, "what_to_do" TEXT,
    "begin_lsn" TEXT, "replay_lsn" TEXT, "leader_timeline" BIGINT
) STABLE STRICT PARALLEL SAFE LANGUAGE c AS 'MODULE_PATHNAME', 'node_error_wrapper';

CREATE FUNCTION "monitoring"() RETURNS TABLE (
    "id" INT,
    "pg_state" TEXT,
    "flush_lsn" TEXT,
    "replay_lsn" TEXT,
    "lag_bytes" bigint,
    "replay_lag" interval
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'monitoring_wrapper';

CREATE FUNCTION "missing_wal"() RETURNS TABLE (
    "state" TEXT,
    "node_id" INT,
    "bytes" bigint,
    "detail" TEXT
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'missing_wal_wrapper';

CREATE FUNCTION "max_loss"() RETURNS TABLE (
    "bound" TEXT,
    "when_unavailable" TEXT,
    "in_force" bool,
    "at_risk_bytes" bigint,
    "at_risk_ms" bigint,
    "waits" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'max_loss_wrapper';

CREATE FUNCTION "lost_transactions"() RETURNS TABLE (
    "timeline" bigint,
    "xid" bigint,
    "commit_time" timestamp with time zone,
    "lsn" TEXT,
    "kind" TEXT,
    "wal_directory" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'lost_transactions_wrapper';

CREATE FUNCTION "last_verification"() RETURNS TABLE (
    "finished_at" timestamp with time zone,
    "result" TEXT,
    "equal" bigint,
    "different" bigint,
    "not_compared" bigint,
    "detail" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'last_verification_wrapper';

CREATE FUNCTION "kept_slots"() RETURNS TABLE (
    "name" TEXT,
    "node_id" INT,
    "ready" bool,
    "restart_lsn" TEXT,
    "kept_bytes" bigint,
    "active" bool,
    "budget_bytes" bigint,
    "seconds_left" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'kept_slots_wrapper';

CREATE FUNCTION "install_restore"(
    "discarded" INT,
    "restored" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'install_restore_wrapper';

CREATE FUNCTION "hot_pages"(
    "max_pages" INT
) RETURNS TABLE (
    "database" oid,
    "tablespace" oid,
    "filenode" oid,
    "fork" TEXT,
    "frequent" bool,
    "blocks" bigint[]
)
VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'hot_pages_wrapper';

CREATE FUNCTION "history"() RETURNS TABLE (
    "at" timestamp with time zone,
    "node_id" INT,
    "term" bigint,
    "event" TEXT,
    "leader_id" INT,
    "position" TEXT,
    "cause" TEXT,
    "total_ms" bigint,
    "steps" jsonb
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'history_wrapper';

CREATE FUNCTION "heartbeat_gaps"() RETURNS TABLE (
    "longest_ms" bigint,
    "observed_ms" bigint,
    "outages" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'heartbeat_gaps_wrapper';

CREATE FUNCTION "get_ssn"() RETURNS TEXT
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'get_ssn_wrapper';

CREATE FUNCTION "get_magic_string"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'get_magic_string_wrapper';

CREATE FUNCTION "free_space"() RETURNS TABLE (
    "holds" TEXT,
    "directory" TEXT,
    "free_bytes" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'free_space_wrapper';

CREATE FUNCTION "check_restore_command"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_restore_command_wrapper';

CREATE FUNCTION "force_quorum"(
    "nodes" INT[],
    "reason" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'force_quorum_wrapper';

CREATE FUNCTION "failover_estimate"() RETURNS TABLE (
    "id" INT,
    "replay_ms" bigint,
    "after_crash_ms" bigint,
    "after_timeout_ms" bigint,
    "write_limit" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'failover_estimate_wrapper';

CREATE FUNCTION "explain_failover"() RETURNS TABLE (
    "id" INT,
    "place" INT,
    "behind_bytes" bigint,
    "forecast_ms" bigint,
    "why" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'explain_failover_wrapper';

CREATE FUNCTION "durability"() RETURNS TABLE (
    "level" TEXT,
    "when_unavailable" TEXT,
    "in_force" TEXT,
    "verdict" TEXT
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'durability_wrapper';

CREATE FUNCTION "disk_usage"() RETURNS TABLE (
    "directory" TEXT,
    "free_bytes" bigint,
    "total_bytes" bigint,
    "low" bool
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'disk_usage_wrapper';

CREATE FUNCTION "declare_intact"(
    "id" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'declare_intact_wrapper';

CREATE FUNCTION "damaged_blocks"(
    "scan" bool DEFAULT true
) RETURNS TABLE (
    "path" TEXT,
    "block" bigint,
    "damage" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'damaged_blocks_wrapper';

CREATE FUNCTION "conninfo"(
    "dbname" TEXT DEFAULT NULL,
    "readers" bool DEFAULT false
) RETURNS TEXT
STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'conninfo_wrapper';

CREATE FUNCTION "config_v1"() RETURNS TABLE (
    "id" INT,
    "host" TEXT,
    "port" INT,
    "biha_port" INT,
    "mode" TEXT,
    "nquorum" INT,
    "minnodes" INT,
    "heartbeat_send_period" INT,
    "heartbeat_max_lost" INT,
    "no_wal_on_follower" INT,
    "sync_standbys" INT,
    "sync_standbys_min" INT,
    "priority" INT,
    "can_be_leader" bool,
    "can_vote" bool,
    "joining" bool,
    "lossless" bool,
    "lossless_why" TEXT,
    "lossless_mode" TEXT
)
STRICT STABLE PARALLEL SAFE 
LANGUAGE c
AS 'MODULE_PATHNAME', 'config_wrapper';

CREATE FUNCTION "commit_token"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'commit_token_wrapper';

CREATE FUNCTION "commit_outcome"(
    "token" TEXT
) RETURNS TEXT
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'commit_outcome_wrapper';

CREATE FUNCTION "client_rule_lines"() RETURNS TABLE (
    "file" TEXT,
    "line" bytea,
    "cluster_rule" bytea
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'client_rule_lines_wrapper';

CREATE FUNCTION "check_service"() RETURNS TABLE (
    "part" TEXT,
    "error" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_service_wrapper';

CREATE FUNCTION "check_parameters"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_parameters_wrapper';

CREATE FUNCTION "check_logins"() RETURNS TABLE (
    "id" INT,
    "error" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_logins_wrapper';

CREATE FUNCTION "check_database"(
    "database" oid
) RETURNS TABLE (
    "result" TEXT,
    "detail" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_database_wrapper';

CREATE FUNCTION "cancel_scheduled"(
    "operation" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'cancel_scheduled_wrapper';

CREATE FUNCTION "block_for_leader"(
    "tablespace" bigint,
    "database" bigint,
    "file" bigint,
    "fork" TEXT,
    "block" bigint,
    "timeline" bigint,
    "lsn" TEXT
) RETURNS TABLE (
    "damage" TEXT,
    "page" bytea
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'block_for_leader_wrapper';

CREATE FUNCTION "apply_parameters"(
    "parameters" jsonb
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'apply_parameters_wrapper';

CREATE FUNCTION "add_to_ssn"(
    "id" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'add_to_ssn_wrapper';

CREATE FUNCTION "add_node"(
    "id" INT,
    "host" TEXT,
    "port" INT,
    "biha_port" INT,
    "mode" TEXT DEFAULT 'regular'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'add_node_wrapper';

CREATE FUNCTION "acknowledge_lost_commits"() RETURNS TABLE (
    "detail" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'acknowledge_lost_commits_wrapper';

CREATE FUNCTION "acknowledge"(
    "subject" TEXT DEFAULT NULL
) RETURNS TABLE (
    "code" TEXT,
    "detail" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'acknowledge_wrapper';

CREATE FUNCTION "accept_loss"(
    "reason" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'accept_loss_wrapper';

-- Views over the reading functions, with the names and columns that users of BiHA know.

CREATE VIEW biha.status_v AS
SELECT id, leader_id, term, online, state, last_known_state, since_last_hb,
       nullif(current_setting('biha.sites', true), '')::json ->> id::text AS site,
       (nullif(current_setting('biha.round_trips', true), '')::json ->> id::text)::integer * interval '1 ms' AS round_trip,
       (SELECT f.detail FROM biha.probe_failures() f WHERE f.id = s.id) AS probe_failure
FROM biha.status() s;

COMMENT ON VIEW biha.status_v IS 'every member of the cluster as this node sees it';
COMMENT ON COLUMN biha.status_v.leader_id IS 'the leader this node knows';
COMMENT ON COLUMN biha.status_v.term IS 'the newest term this node knows';
COMMENT ON COLUMN biha.status_v.online IS 'heard from within heartbeat_max_lost periods';
COMMENT ON COLUMN biha.status_v.state IS 'UNKNOWN if the member is not online';
COMMENT ON COLUMN biha.status_v.last_known_state IS 'state before the member fell silent';
COMMENT ON COLUMN biha.status_v.since_last_hb IS 'time since the member was last heard from; null for this node';
COMMENT ON COLUMN biha.status_v.site IS 'where the member is; null if nobody has said so';
COMMENT ON COLUMN biha.status_v.round_trip IS 'time in which the member answers the leader; null unless this node leads';
COMMENT ON COLUMN biha.status_v.probe_failure IS 'why the member does not serve clients; null unless its probe has failed';

CREATE VIEW biha.nodes_v AS
SELECT id, host, port, state
FROM biha.nodes();

COMMENT ON VIEW biha.nodes_v IS 'control connections of this node to the other members';
COMMENT ON COLUMN biha.nodes_v.state IS
    'INIT, CONNECTING, SSLCONNECT, SSLACCEPT, ACTIVE or IDLE; null for this node';

CREATE VIEW biha.topology_v AS
SELECT id, site, wal_source, round_trip, evicted
FROM biha.topology();

COMMENT ON VIEW biha.topology_v IS 'sites and replication paths of the members and the evicted nodes';
COMMENT ON COLUMN biha.topology_v.site IS 'the site of the node; null if it has none';
COMMENT ON COLUMN biha.topology_v.wal_source IS 'the node that is assigned to send it WAL; null if it receives none';
COMMENT ON COLUMN biha.topology_v.round_trip IS 'time in which the member answers the leader; null unless this node leads';
COMMENT ON COLUMN biha.topology_v.evicted IS 'the node was evicted by a forced quorum, and may rejoin';

CREATE VIEW biha.scheduled_v AS
SELECT operation, at, node, if_pending, running, current_node
FROM biha.scheduled();

COMMENT ON VIEW biha.scheduled_v IS 'the switchover and the restart that are scheduled or running';
COMMENT ON COLUMN biha.scheduled_v.node IS 'the target of the switchover, or the only node to restart; null if none was named';
COMMENT ON COLUMN biha.scheduled_v.current_node IS 'the node that is being restarted, or that is handing over';

-- What the cluster has in common, and what it keeps for each node. What was made with version 0.1.0, such as a view, goes on
-- with biha.config_v1(), which has no later columns.
CREATE FUNCTION biha.config()
RETURNS TABLE (
    id integer, host text, port integer, biha_port integer, mode text, nquorum integer, minnodes integer,
    heartbeat_send_period integer, heartbeat_max_lost integer, no_wal_on_follower integer, sync_standbys integer,
    sync_standbys_min integer, priority integer, can_be_leader boolean, can_vote boolean, joining boolean,
    lossless boolean, lossless_why text, lossless_mode text, service_mode boolean
)
LANGUAGE sql STABLE PARALLEL SAFE
BEGIN ATOMIC
    SELECT c.*, pg_catalog.current_setting('biha.service_mode', true) IS NOT DISTINCT FROM 'on' FROM biha.config_v1() c;
END;

-- Functions that biha calls when something changes in the cluster. The table is replicated, so all nodes know them.

CREATE TABLE biha.callbacks (
    id integer GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    type text NOT NULL,
    func text NOT NULL,
    database text NOT NULL
);
COMMENT ON TABLE biha.callbacks IS 'functions that biha calls when something changes in the cluster';
COMMENT ON COLUMN biha.callbacks.type IS 'the event';
SELECT pg_catalog.pg_extension_config_dump('biha.callbacks', '');
SELECT pg_catalog.pg_extension_config_dump('biha.callbacks_id_seq', '');

CREATE FUNCTION biha.register_callback(type text, func text, database text DEFAULT pg_catalog.current_database())
RETURNS integer
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    types CONSTANT text[] := ARRAY['CANDIDATE_TO_LEADER', 'LEADER_TO_FOLLOWER', 'OFFERED_TO_FOLLOWER', 'LEADER_CHANGED',
                                   'LEADER_STATE_IS_RW', 'TERM_CHANGED', 'NODE_ADDED', 'NODE_REMOVED'];
    most CONSTANT integer := 50;
    parts text[];
    new_id integer;
BEGIN
    IF $1 IS NULL OR $2 IS NULL OR $3 IS NULL THEN
        RAISE EXCEPTION 'type, func and database must not be null' USING ERRCODE = 'null_value_not_allowed';
    ELSIF upper($1) <> ALL (types) THEN
        RAISE EXCEPTION 'there is no callback type "%"', $1
            USING ERRCODE = 'invalid_parameter_value', HINT = 'The types are ' || array_to_string(types, ', ') || '.';
    END IF;
    parts := parse_ident($2);
    IF cardinality(parts) > 3 OR EXISTS (SELECT FROM unnest(parts) part WHERE part::name::text <> part) THEN
        RAISE EXCEPTION 'the function name is too long'
            USING ERRCODE = 'invalid_parameter_value',
                  DETAIL = 'A name has at most three parts of at most ' || current_setting('max_identifier_length') || ' bytes each.';
    ELSIF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'callbacks are registered on the leader'
            USING ERRCODE = 'read_only_sql_transaction', HINT = 'SELECT leader_id FROM biha.status_v shows which node leads.';
    ELSIF NOT EXISTS (SELECT FROM pg_database WHERE datname = $3) THEN
        RAISE EXCEPTION 'database "%" does not exist', $3 USING ERRCODE = 'invalid_catalog_name';
    ELSIF $3 = current_database() AND NOT EXISTS (
        SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
        WHERE p.proname = parts[cardinality(parts)] AND (cardinality(parts) = 1 OR n.nspname = parts[1])
    ) THEN
        RAISE EXCEPTION 'function % does not exist in database "%"', $2, $3
            USING ERRCODE = 'undefined_function', HINT = 'The third argument is the database in which the function is.';
    ELSIF (SELECT count(*) FROM biha.callbacks) >= most THEN
        RAISE EXCEPTION 'there are % callbacks already', most
            USING ERRCODE = 'program_limit_exceeded', HINT = 'Let one function call the others.';
    END IF;
    INSERT INTO biha.callbacks (type, func, database)
    VALUES (upper($1), (SELECT string_agg(quote_ident(part), '.') FROM unnest(parts) part), $3)
    RETURNING callbacks.id INTO new_id;
    RETURN new_id;
END
$$;
COMMENT ON FUNCTION biha.register_callback IS 'calls a function at each event of a type, on every node that the event concerns';

CREATE FUNCTION biha.unregister_callback(id integer)
RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF $1 IS NULL THEN
        RAISE EXCEPTION 'id must not be null' USING ERRCODE = 'null_value_not_allowed';
    ELSIF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'callbacks are removed on the leader'
            USING ERRCODE = 'read_only_sql_transaction', HINT = 'SELECT leader_id FROM biha.status_v shows which node leads.';
    END IF;
    DELETE FROM biha.callbacks c WHERE c.id = $1;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'there is no callback %', $1
            USING ERRCODE = 'undefined_object', HINT = 'SELECT * FROM biha.callbacks lists them.';
    END IF;
    RETURN true;
END
$$;

-- Who runs them. The role can log in because PostgreSQL 15 and 16 want that of a background worker, and has no password.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = 'biha_callbacks_user') THEN
        CREATE ROLE biha_callbacks_user LOGIN;
    END IF;
END
$$;

-- What `bihactl doctor` asks each node, and what PostgreSQL tells superusers only.

CREATE FUNCTION biha.configuration_errors()
RETURNS TABLE (file text, line integer, error text)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    -- pg_file_settings also calls it an error if a setting only waits for a restart. Reading that view marks these settings
    -- in pg_settings, and the subquery runs later.
    SELECT f.sourcefile, f.sourceline, concat_ws(': ', f.name, f.error)
    FROM pg_file_settings f
    WHERE f.error NOT LIKE 'parameter "%" cannot be changed without restarting the server'
      AND NOT coalesce((SELECT s.pending_restart FROM pg_settings s WHERE lower(s.name) = lower(f.name)), false)
    UNION ALL
    -- The message would quote the rest of a password that contains an unquoted space.
    SELECT current_setting('hba_file'), h.line_number,
           CASE WHEN encode(pg_read_binary_file(coalesce(to_jsonb(h) ->> 'file_name', current_setting('hba_file'))), 'escape')
                     ~* 'ldapbindpasswd|radiussecret'
                THEN 'invalid rule; only pg_hba_file_rules shows why, because the file contains a password'
                ELSE h.error END
    FROM pg_hba_file_rules h
    WHERE h.error IS NOT NULL
$$;
COMMENT ON FUNCTION biha.configuration_errors IS 'mistakes in configuration files with which this server would not start again';

-- Without the rules' options, which may contain passwords.
CREATE FUNCTION biha.client_rules()
RETURNS TABLE (rule text)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT concat_ws(' ', h.type, array_to_string(h.database, ','), array_to_string(h.user_name, ','), h.address, h.netmask,
                     h.auth_method)
    FROM pg_hba_file_rules h
    WHERE h.error IS NULL
    ORDER BY h.line_number
$$;
COMMENT ON FUNCTION biha.client_rules IS 'the rules in pg_hba.conf of this server, without their options';

CREATE FUNCTION biha.check_start()
RETURNS text
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT nullif(current_setting('biha.start_errors'), '')
$$;
COMMENT ON FUNCTION biha.check_start IS 'makes a trial start, and returns why this server would not start again';

CREATE FUNCTION biha.check_archive_command()
RETURNS text
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT nullif(current_setting('biha.archive_refusal'), '')
$$;
COMMENT ON FUNCTION biha.check_archive_command IS 'runs archive_command for a file that is archived, and returns how it failed';

-- A session cannot see this default if its own role overrides it, as biha_replication_user does.
CREATE FUNCTION biha.read_only_default()
RETURNS TABLE (file text, line integer)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT file, line
    FROM (SELECT 1, NULL::text, NULL::integer, split_part(c, '=', 2)
          FROM pg_db_role_setting s, unnest(s.setconfig) c
          WHERE s.setrole = 0 AND s.setdatabase = 0 AND starts_with(c, 'default_transaction_read_only=')
          UNION ALL
          SELECT 2, f.sourcefile, f.sourceline, f.setting
          FROM pg_file_settings f
          WHERE lower(f.name) = 'default_transaction_read_only' AND f.applied
          ORDER BY 1 LIMIT 1) first (precedence, file, line, setting)
    WHERE setting::boolean
$$;
COMMENT ON FUNCTION biha.read_only_default IS 'where default_transaction_read_only is turned on for all sessions; the file is null for ALTER ROLE ALL';

CREATE FUNCTION biha.file_settings()
RETURNS TABLE (name text, value text, file text, line integer)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT lower(f.name COLLATE "C"), f.setting, f.sourcefile, f.sourceline
    FROM pg_file_settings f
    WHERE f.name IS NOT NULL AND f.setting IS NOT NULL
    ORDER BY f.seqno
$$;
COMMENT ON FUNCTION biha.file_settings IS 'the settings in the configuration files of this server, in the order in which they are read';

CREATE FUNCTION biha.user_name_maps()
RETURNS TABLE (mapping text)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT concat_ws(' ', m.map_name, m.sys_name, m.pg_username)
    FROM pg_ident_file_mappings m
    WHERE m.error IS NULL
$$;
COMMENT ON FUNCTION biha.user_name_maps IS 'the lines in pg_ident.conf of this server';

-- PostgreSQL parameters for all nodes. The WAL carries the table to nodes that are down, join later or are restored from a backup.

CREATE TABLE biha.parameter_versions (
    version integer PRIMARY KEY CHECK (version > 0),
    changed_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
    author text NOT NULL DEFAULT SESSION_USER,
    parameters jsonb NOT NULL
);
COMMENT ON TABLE biha.parameter_versions IS 'every version of the cluster parameters; the highest is the current one';
COMMENT ON COLUMN biha.parameter_versions.parameters IS 'names and values, under the keys all, leader and follower; lines under pg_hba and pg_ident';
SELECT pg_catalog.pg_extension_config_dump('biha.parameter_versions', '');

-- Members of pg_write_all_data may write to any table, and a row of this one can make every node run a program.
CREATE FUNCTION biha.guard_parameter_versions()
RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT (SELECT rolsuper FROM pg_roles WHERE rolname = CURRENT_USER) THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied to change cluster parameters',
            DETAIL = 'Only superusers may change them, because parameters such as archive_command run programs.';
    END IF;
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION biha.guard_parameter_versions IS 'lets only superusers change biha.parameter_versions';
CREATE TRIGGER superusers_only BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON biha.parameter_versions
FOR EACH STATEMENT EXECUTE FUNCTION biha.guard_parameter_versions();
ALTER TABLE biha.parameter_versions ENABLE ALWAYS TRIGGER superusers_only;

CREATE VIEW biha.parameters_v AS
SELECT p.key AS name, p.value, r.key AS role
FROM (SELECT parameters FROM biha.parameter_versions ORDER BY version DESC LIMIT 1) newest,
     pg_catalog.unnest(ARRAY['all', 'leader', 'follower']) r (key), pg_catalog.jsonb_each_text(newest.parameters -> r.key) p;
COMMENT ON VIEW biha.parameters_v IS 'the current cluster parameters';

-- What remains to be done after a major upgrade. The WAL carries the table to every node that may lead later.

CREATE TABLE biha.upgrade_tasks (
    major_version integer,
    name text,
    task text NOT NULL,
    evidence jsonb NOT NULL,
    done_at timestamptz,
    PRIMARY KEY (major_version, name)
);
COMMENT ON TABLE biha.upgrade_tasks IS 'the tasks that bihactl upgrade has left; each is a problem until done_at is set';
COMMENT ON COLUMN biha.upgrade_tasks.evidence IS 'how the leader recognizes that the task is done';

-- Who may do what. Roles belong to the whole server and may exist already; the extension leaves them in
-- place when it is dropped. The login role biha_replication_user is made by bihactl, with its password.

DO $$
DECLARE
    role_name text;
BEGIN
    FOREACH role_name IN ARRAY ARRAY['BIHA_CLUSTER_MANAGEMENT_ROLE', 'BIHA_REPLICATION_ROLE', 'biha_monitoring']
    LOOP
        IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = role_name) THEN
            EXECUTE pg_catalog.format('CREATE ROLE %I NOLOGIN', role_name);
        END IF;
    END LOOP;
END
$$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA biha FROM PUBLIC;
GRANT USAGE ON SCHEMA biha TO "BIHA_CLUSTER_MANAGEMENT_ROLE", "BIHA_REPLICATION_ROLE", biha_monitoring;

-- The managers: everything.
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA biha TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT SELECT ON ALL TABLES IN SCHEMA biha TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT INSERT, UPDATE (done_at) ON biha.upgrade_tasks TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT biha_monitoring TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
-- ALL FUNCTIONS does not include procedures.
REVOKE ALL ON PROCEDURE biha.prewarm(interval) FROM PUBLIC;
GRANT EXECUTE ON PROCEDURE biha.prewarm(interval) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

-- The watchers: what only reads, and the replication statistics of the server.
GRANT SELECT ON biha.status_v, biha.nodes_v, biha.topology_v, biha.scheduled_v TO biha_monitoring;
GRANT pg_monitor TO biha_monitoring;
DO $$
DECLARE
    reading regprocedure;
BEGIN
    FOR reading IN
        SELECT p.oid
        FROM pg_catalog.pg_proc p
        WHERE p.pronamespace = 'biha'::pg_catalog.regnamespace
          AND p.proname IN ('status', 'nodes', 'config', 'config_v1', 'history', 'error_details', 'lost_transactions',
                            'explain_failover', 'resilience', 'monitoring', 'get_ssn', 'configuration_errors',
                            'disk_usage', 'free_space', 'kept_slots', 'site_resilience', 'missing_wal', 'durability',
                            'read_only_default', 'probe_failures', 'topology', 'check_database', 'rotation', 'scheduled',
                            'open_transactions', 'max_loss', 'heartbeat_gaps', 'last_verification', 'repair_verification',
                            'problems', 'run_checks', 'failover_estimate')
    LOOP
        EXECUTE pg_catalog.format('GRANT EXECUTE ON FUNCTION %s TO biha_monitoring', reading);
    END LOOP;
END
$$;

-- Applications: what became of their own transactions, and where to connect.
GRANT USAGE ON SCHEMA biha TO PUBLIC;
GRANT EXECUTE ON FUNCTION biha.commit_token(), biha.commit_outcome(text), biha.conninfo(text, boolean) TO PUBLIC;
GRANT EXECUTE ON PROCEDURE biha.wait_for_lsn(pg_lsn, interval) TO PUBLIC;

-- pg_rewind: just the functions that its manual page names, in the database it connects to.
GRANT EXECUTE ON FUNCTION pg_catalog.pg_ls_dir(text, boolean, boolean) TO "BIHA_REPLICATION_ROLE";
GRANT EXECUTE ON FUNCTION pg_catalog.pg_stat_file(text, boolean) TO "BIHA_REPLICATION_ROLE";
GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text) TO "BIHA_REPLICATION_ROLE";
GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean)
    TO "BIHA_REPLICATION_ROLE";
