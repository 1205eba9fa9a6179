-- What `bihactl doctor` asks each node, and what PostgreSQL tells superusers only.

CREATE FUNCTION biha.configuration_errors()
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
COMMENT ON FUNCTION biha.configuration_errors IS 'mistakes in configuration files with which this server would not start again';

-- Without the rules' options, which may contain passwords.
CREATE FUNCTION biha.client_rules()
RETURNS TABLE (rule text)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT concat_ws(' ', h.type, array_to_string(h.database, ','), array_to_string(h.user_name, ','), h.address, h.netmask,
                     h.auth_method)
    FROM pg_hba_file_rules h
    WHERE h.error IS NULL
    ORDER BY h.line_number
$$;
COMMENT ON FUNCTION biha.client_rules IS 'the rules in pg_hba.conf of this server, without their options';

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
