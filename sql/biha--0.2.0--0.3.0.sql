-- What a database of biha 0.2.0 lacks for 0.3.0.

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
REVOKE ALL ON FUNCTION biha.kept_slots() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.kept_slots() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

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
REVOKE ALL ON FUNCTION biha.site_resilience() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.site_resilience() TO "BIHA_CLUSTER_MANAGEMENT_ROLE", biha_monitoring;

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
REVOKE ALL ON FUNCTION biha.repair_block(regclass, text, bigint) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.repair_block(regclass, text, bigint) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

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
REVOKE ALL ON FUNCTION biha.block_for_leader(bigint, bigint, bigint, text, bigint, bigint, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.block_for_leader(bigint, bigint, bigint, text, bigint, bigint, text)
    TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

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
REVOKE ALL ON FUNCTION biha.repair_block(text, bigint) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.repair_block(text, bigint) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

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
REVOKE ALL ON FUNCTION biha.damaged_blocks(boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.damaged_blocks(boolean) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "set_voting_site"(
    "site" TEXT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_voting_site_wrapper';
REVOKE ALL ON FUNCTION biha.set_voting_site(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.set_voting_site(text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "set_sync_sites"(
    "count" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'set_sync_sites_wrapper';
REVOKE ALL ON FUNCTION biha.set_sync_sites(integer) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.set_sync_sites(integer) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE OR REPLACE VIEW biha.status_v AS
SELECT id, leader_id, term, online, state, last_known_state, since_last_hb,
       nullif(current_setting('biha.sites', true), '')::json ->> id::text AS site,
       (nullif(current_setting('biha.round_trips', true), '')::json ->> id::text)::integer * interval '1 ms' AS round_trip
FROM biha.status();
COMMENT ON COLUMN biha.status_v.site IS 'where the member is; null if nobody has said so';
COMMENT ON COLUMN biha.status_v.round_trip IS 'time in which the member answers the leader; null unless this node leads';
