-- What a database of biha 0.3.0 lacks for 0.4.0.

GRANT biha_monitoring TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE OR REPLACE FUNCTION biha.register_callback(type text, func text, database text DEFAULT pg_catalog.current_database())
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

REVOKE ALL ON FUNCTION biha.check_start(), biha.check_archive_command(), biha.read_only_default() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.check_start(), biha.check_archive_command(), biha.read_only_default()
    TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.read_only_default() TO biha_monitoring;

CREATE FUNCTION "missing_wal"() RETURNS TABLE (
    "state" TEXT,
    "node_id" INT,
    "bytes" bigint,
    "detail" TEXT
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'missing_wal_wrapper';
REVOKE ALL ON FUNCTION biha.missing_wal() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.missing_wal() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

CREATE FUNCTION "rotate"(
    "secret" TEXT,
    "force" bool DEFAULT false
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rotate_wrapper';

CREATE FUNCTION "rotation"() RETURNS TABLE (
    "secret" TEXT,
    "stage" TEXT,
    "waiting_for" INT[]
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rotation_wrapper';

REVOKE ALL ON FUNCTION biha.rotate(text, boolean), biha.rotation() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.rotate(text, boolean), biha.rotation() TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.rotation() TO biha_monitoring;

CREATE FUNCTION "accept_loss"(
    "reason" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'accept_loss_wrapper';
REVOKE ALL ON FUNCTION biha.accept_loss(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.accept_loss(text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "durability"() RETURNS TABLE (
    "level" TEXT,
    "when_unavailable" TEXT,
    "in_force" TEXT,
    "verdict" TEXT
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'durability_wrapper';
REVOKE ALL ON FUNCTION biha.durability() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.durability() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

CREATE FUNCTION "set_durability"(
    "level" TEXT,
    "when_unavailable" TEXT DEFAULT 'wait'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_durability_wrapper';
REVOKE ALL ON FUNCTION biha.set_durability(text, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.set_durability(text, text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "heartbeat_gaps"() RETURNS TABLE (
    "longest_ms" bigint,
    "observed_ms" bigint,
    "outages" bigint
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'heartbeat_gaps_wrapper';
REVOKE ALL ON FUNCTION biha.heartbeat_gaps() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.heartbeat_gaps() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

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
REVOKE ALL ON FUNCTION biha.max_loss() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.max_loss() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

CREATE FUNCTION "set_max_loss"(
    "bound" TEXT,
    "when_unavailable" TEXT DEFAULT 'wait'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_max_loss_wrapper';
REVOKE ALL ON FUNCTION biha.set_max_loss(text, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.set_max_loss(text, text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "set_encryption"(
    "enable" bool
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_encryption_wrapper';
REVOKE ALL ON FUNCTION biha.set_encryption(bool) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.set_encryption(bool) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "check_database"(
    "database" oid
) RETURNS TABLE (
    "result" TEXT,
    "detail" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_database_wrapper';
REVOKE ALL ON FUNCTION biha.check_database(oid) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.check_database(oid) TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

CREATE FUNCTION "probe_failures"() RETURNS TABLE (
    "id" INT,
    "failed_check" TEXT,
    "detail" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'probe_failures_wrapper';
REVOKE ALL ON FUNCTION biha.probe_failures() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.probe_failures() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;
-- A role that may read the view must also be allowed to call the function of its new column.
DO $$
DECLARE
    reader text;
BEGIN
    FOR reader IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::pg_catalog.regrole::text END
        FROM pg_catalog.pg_proc p, pg_catalog.aclexplode(p.proacl) a
        WHERE p.oid = 'biha.status()'::pg_catalog.regprocedure
    LOOP
        EXECUTE pg_catalog.format('GRANT EXECUTE ON FUNCTION biha.probe_failures() TO %s', reader);
    END LOOP;
END
$$;

CREATE OR REPLACE VIEW biha.status_v AS
SELECT id, leader_id, term, online, state, last_known_state, since_last_hb,
       nullif(current_setting('biha.sites', true), '')::json ->> id::text AS site,
       (nullif(current_setting('biha.round_trips', true), '')::json ->> id::text)::integer * interval '1 ms' AS round_trip,
       (SELECT f.detail FROM biha.probe_failures() f WHERE f.id = s.id) AS probe_failure
FROM biha.status() s;

COMMENT ON COLUMN biha.status_v.probe_failure IS 'why the member does not serve clients; null unless its probe has failed';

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
REVOKE ALL ON FUNCTION biha.topology() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.topology() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

CREATE VIEW biha.topology_v AS
SELECT id, site, wal_source, round_trip, evicted
FROM biha.topology();

COMMENT ON VIEW biha.topology_v IS 'sites and replication paths of the members and the evicted nodes';
COMMENT ON COLUMN biha.topology_v.site IS 'the site of the node; null if it has none';
COMMENT ON COLUMN biha.topology_v.wal_source IS 'the node that is assigned to send it WAL; null if it receives none';
COMMENT ON COLUMN biha.topology_v.round_trip IS 'time in which the member answers the leader; null unless this node leads';
COMMENT ON COLUMN biha.topology_v.evicted IS 'the node was evicted by a forced quorum, and may rejoin';
GRANT SELECT ON biha.topology_v TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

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

CREATE FUNCTION "unloaded_files"() RETURNS TABLE (
    "file" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'unloaded_files_wrapper';
REVOKE ALL ON FUNCTION biha.file_settings(), biha.user_name_maps(), biha.unloaded_files() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.file_settings(), biha.user_name_maps(), biha.unloaded_files()
    TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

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
REVOKE ALL ON FUNCTION biha.guard_parameter_versions() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.guard_parameter_versions() TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE VIEW biha.parameters_v AS
SELECT p.key AS name, p.value, r.key AS role
FROM (SELECT parameters FROM biha.parameter_versions ORDER BY version DESC LIMIT 1) newest,
     pg_catalog.unnest(ARRAY['all', 'leader', 'follower']) r (key), pg_catalog.jsonb_each_text(newest.parameters -> r.key) p;
COMMENT ON VIEW biha.parameters_v IS 'the current cluster parameters';
GRANT SELECT ON biha.parameter_versions, biha.parameters_v TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "apply_parameters"(
    "parameters" jsonb
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'apply_parameters_wrapper';

CREATE FUNCTION "reclone_follower"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reclone_follower_wrapper';

CREATE FUNCTION "reload"() RETURNS bool
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reload_wrapper';

REVOKE ALL ON FUNCTION biha.reclone_follower(), biha.reload() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.reclone_follower(), biha.reload() TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "check_parameters"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_parameters_wrapper';

CREATE FUNCTION "client_rule_lines"() RETURNS TABLE (
    "file" TEXT,
    "line" bytea,
    "cluster_rule" bytea
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'client_rule_lines_wrapper';

CREATE FUNCTION "try_client_rules"() RETURNS void
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'try_client_rules_wrapper';

CREATE FUNCTION "parameter_status"() RETURNS TABLE (
    "version" INT,
    "refused_version" INT,
    "error" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'parameter_status_wrapper';

CREATE FUNCTION "reset_parameter"(
    "name" TEXT,
    "role" TEXT DEFAULT 'all'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'reset_parameter_wrapper';

CREATE FUNCTION "set_client_rules"(
    "file" TEXT,
    "rules" TEXT[]
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_client_rules_wrapper';

CREATE FUNCTION "set_parameter"(
    "name" TEXT,
    "value" TEXT,
    "role" TEXT DEFAULT 'all'
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_parameter_wrapper';

REVOKE ALL ON FUNCTION biha.apply_parameters(jsonb), biha.check_parameters(), biha.parameter_status(),
    biha.reset_parameter(text, text), biha.set_client_rules(text, text[]),
    biha.client_rule_lines(), biha.try_client_rules(), biha.set_parameter(text, text, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.apply_parameters(jsonb), biha.check_parameters(), biha.parameter_status(),
    biha.reset_parameter(text, text), biha.set_client_rules(text, text[]),
    biha.client_rule_lines(), biha.try_client_rules(), biha.set_parameter(text, text, text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "cancel_scheduled"(
    "operation" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'cancel_scheduled_wrapper';

CREATE FUNCTION "schedule_restart"(
    "at" timestamp with time zone,
    "if_pending" bool DEFAULT false,
    "node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_restart_wrapper';

CREATE FUNCTION "schedule_switchover"(
    "at" timestamp with time zone,
    "to_node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_switchover_wrapper';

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

CREATE VIEW biha.scheduled_v AS
SELECT operation, at, node, if_pending, running, current_node
FROM biha.scheduled();

COMMENT ON VIEW biha.scheduled_v IS 'the switchover and the restart that are scheduled or running';
COMMENT ON COLUMN biha.scheduled_v.node IS 'the target of the switchover, or the only node to restart; null if none was named';
COMMENT ON COLUMN biha.scheduled_v.current_node IS 'the node that is being restarted, or that is handing over';

REVOKE ALL ON FUNCTION biha.cancel_scheduled(text), biha.schedule_restart(timestamptz, boolean, integer),
    biha.schedule_switchover(timestamptz, integer), biha.scheduled() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.cancel_scheduled(text), biha.schedule_restart(timestamptz, boolean, integer),
    biha.schedule_switchover(timestamptz, integer), biha.scheduled() TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.scheduled() TO biha_monitoring;
GRANT SELECT ON biha.scheduled_v TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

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

REVOKE ALL ON FUNCTION biha.open_transactions(), biha.switchover(integer, interval, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.open_transactions(), biha.switchover(integer, interval, text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.open_transactions() TO biha_monitoring;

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
REVOKE ALL ON FUNCTION biha.hot_pages(integer) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.hot_pages(integer) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE PROCEDURE biha."prewarm"("timeout" interval DEFAULT '10 min')
LANGUAGE c AS 'MODULE_PATHNAME', 'prewarm_wrapper';
REVOKE ALL ON PROCEDURE biha.prewarm(interval) FROM PUBLIC;
GRANT EXECUTE ON PROCEDURE biha.prewarm(interval) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
