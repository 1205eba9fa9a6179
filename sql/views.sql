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
