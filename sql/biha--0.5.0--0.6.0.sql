CREATE FUNCTION "declare_intact"("id" INT) RETURNS bool
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'declare_intact_wrapper';

REVOKE ALL ON FUNCTION biha.declare_intact(int) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION biha.declare_intact(int) TO "BIHA_CLUSTER_MANAGEMENT_ROLE";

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
GRANT SELECT, INSERT, UPDATE (done_at) ON biha.upgrade_tasks TO "BIHA_CLUSTER_MANAGEMENT_ROLE";
