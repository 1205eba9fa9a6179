-- What a database of biha 0.4.0 lacks for 0.5.0.

CREATE FUNCTION "disk_usage"() RETURNS TABLE (
    "directory" TEXT,
    "free_bytes" bigint,
    "total_bytes" bigint,
    "low" bool
)
STRICT VOLATILE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'disk_usage_wrapper';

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

CREATE FUNCTION "repair_verification"() RETURNS TABLE (
    "state" TEXT,
    "detail" TEXT
)
STRICT STABLE PARALLEL SAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'repair_verification_wrapper';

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

CREATE FUNCTION "verify_step"(
    "request" TEXT
) RETURNS TEXT
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'verify_step_wrapper';

CREATE FUNCTION "acknowledge_lost_commits"() RETURNS TABLE (
    "detail" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'acknowledge_lost_commits_wrapper';

CREATE FUNCTION "check_service"() RETURNS TABLE (
    "part" TEXT,
    "error" TEXT
)
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'check_service_wrapper';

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

CREATE FUNCTION "rollback_parameters"(
    "version" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'rollback_parameters_wrapper';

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

CREATE FUNCTION "schedule_switchover_from"(
    "leader" INT,
    "at" timestamp with time zone,
    "to_node" INT DEFAULT NULL
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'schedule_switchover_from_wrapper';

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

CREATE FUNCTION "set_max_replay_lag"(
    "bound" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_max_replay_lag_wrapper';

CREATE FUNCTION "try_parameters"() RETURNS TEXT
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'try_parameters_wrapper';

REVOKE ALL ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification(), biha.verify_step(text),
    biha.verify(text[], text[], bigint, interval, boolean), biha.acknowledge_lost_commits(), biha.check_service(), biha.problems(),
    biha.rollback_parameters(integer), biha.run_checks(integer), biha.schedule_switchover_from(integer, timestamptz, integer),
    biha.try_parameters(), biha.failover_estimate(), biha.set_max_replay_lag(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification(), biha.verify_step(text),
    biha.verify(text[], text[], bigint, interval, boolean), biha.acknowledge_lost_commits(), biha.check_service(), biha.problems(),
    biha.rollback_parameters(integer), biha.run_checks(integer), biha.schedule_switchover_from(integer, timestamptz, integer),
    biha.try_parameters(), biha.failover_estimate(), biha.set_max_replay_lag(text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification(), biha.problems(), biha.run_checks(integer),
    biha.failover_estimate() TO biha_monitoring;

CREATE OR REPLACE FUNCTION biha.configuration_errors()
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
