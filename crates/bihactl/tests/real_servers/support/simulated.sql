-- A stand-in for the extension, without a controller: functions of the same names over a table.

CREATE TABLE biha.member (
    id int PRIMARY KEY, host text, port int, biha_port int, mode text, joining bool
);

CREATE FUNCTION biha.config_v1(
    OUT id int, OUT host text, OUT port int, OUT biha_port int, OUT mode text, OUT nquorum int, OUT minnodes int,
    OUT heartbeat_send_period int, OUT heartbeat_max_lost int, OUT no_wal_on_follower int, OUT sync_standbys int,
    OUT sync_standbys_min int, OUT priority int, OUT can_be_leader bool, OUT can_vote bool, OUT joining bool,
    OUT lossless bool, OUT lossless_why text, OUT lossless_mode text
) RETURNS SETOF record LANGUAGE sql AS $$
    SELECT m.id, m.host, m.port, m.biha_port, m.mode, 1, 1, 200, 10, 20000, 0, -1, -1, true, true, m.joining,
           false, 'asynchronous', 'warn'
    FROM (
        SELECT current_setting('biha.id')::int AS id, current_setting('biha.host') AS host,
               current_setting('port')::int AS port, current_setting('biha.port')::int AS biha_port,
               'regular' AS mode, false AS joining
        WHERE NOT EXISTS (SELECT FROM biha.member WHERE id = current_setting('biha.id')::int)
        UNION ALL
        SELECT id, host, port, biha_port, mode, joining FROM biha.member
    ) m
$$;

CREATE FUNCTION biha.status(
    OUT id int, OUT leader_id int, OUT term int, OUT online bool, OUT state text, OUT last_known_state text,
    OUT since_last_hb interval
) RETURNS SETOF record LANGUAGE sql AS $$
    SELECT c.id, 1, 2, c.id = current_setting('biha.id')::int,
           CASE WHEN pg_is_in_recovery() THEN 'FOLLOWER' ELSE 'LEADER_RW' END, NULL::text, NULL::interval
    FROM biha.config_v1() c
$$;

CREATE FUNCTION biha.nodes(OUT id int, OUT host text, OUT port int, OUT state text)
RETURNS SETOF record LANGUAGE sql AS 'SELECT id, host, port, ''ACTIVE'' FROM biha.config_v1()';

CREATE FUNCTION biha.error_details(OUT type text, OUT message text, OUT what_to_do text)
LANGUAGE sql AS $$ SELECT 'NO_ERROR', '', '' $$;

CREATE FUNCTION biha.add_node(id int, host text, port int, biha_port int, mode text DEFAULT 'regular')
RETURNS bool LANGUAGE sql SECURITY DEFINER AS
'INSERT INTO biha.member VALUES (id, host, port, biha_port, mode, false); SELECT true';

CREATE FUNCTION biha.remove_node(node int)
RETURNS bool LANGUAGE sql SECURITY DEFINER AS 'DELETE FROM biha.member WHERE id = node; SELECT true';

CREATE FUNCTION biha.set_leader(id int) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'node % cannot lead', id USING HINT = 'It is a stand-in.', ERRCODE = '55000';
END
$$;

CREATE FUNCTION biha.run_checks(databases int, OUT name text, OUT passed bool, OUT seen text, OUT skipped text)
LANGUAGE sql AS $$ SELECT 'writes', true, 'it is a stand-in', NULL $$;

CREATE FUNCTION biha.kept_slots(
    OUT name text, OUT ready bool, OUT active bool, OUT kept_bytes bigint, OUT budget_bytes bigint, OUT seconds_left bigint
) RETURNS SETOF record LANGUAGE plpgsql AS 'BEGIN END';

CREATE FUNCTION biha.file_settings()
RETURNS TABLE (name text, value text, file text, line integer)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT lower(f.name COLLATE "C"), f.setting, f.sourcefile, f.sourceline
    FROM pg_file_settings f
    WHERE f.name IS NOT NULL AND f.setting IS NOT NULL
    ORDER BY f.seqno
$$;
