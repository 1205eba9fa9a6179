CREATE FUNCTION "acknowledge"(
    "subject" TEXT DEFAULT NULL
) RETURNS TABLE (
    "code" TEXT,
    "detail" TEXT
)
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'acknowledge_wrapper';

REVOKE ALL ON FUNCTION biha.acknowledge(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.acknowledge(text) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

CREATE FUNCTION "install_restore"(
    "discarded" INT,
    "restored" INT
) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'install_restore_wrapper';

REVOKE ALL ON FUNCTION biha.install_restore(integer, integer) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.install_restore(integer, integer) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
