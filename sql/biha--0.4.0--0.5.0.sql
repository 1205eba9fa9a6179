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

REVOKE ALL ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification(), biha.verify_step(text),
    biha.verify(text[], text[], bigint, interval, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification(), biha.verify_step(text),
    biha.verify(text[], text[], bigint, interval, boolean) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
GRANT EXECUTE ON FUNCTION biha.disk_usage(), biha.last_verification(), biha.repair_verification() TO biha_monitoring;
