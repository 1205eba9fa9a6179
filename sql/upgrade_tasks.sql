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
