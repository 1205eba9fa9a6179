-- What a database of biha 0.3.0 lacks for 0.4.0.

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
