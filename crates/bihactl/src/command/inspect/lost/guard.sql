-- The triggers, constraints and indexes of a table run its owner's code as the current user. A superuser can therefore run this script
-- only on the tables of superusers, unless psql has the option -v trust_owners=on.
SELECT pg_catalog.current_schemas(false) AS schemas, rolsuper AS is_guarded
FROM pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) JOIN pg_catalog.pg_roles ON oid OPERATOR(pg_catalog.=) usesysid \gset
\if :{?trust_owners}
    \if :trust_owners
        \set is_guarded off
    \endif
\endif
\if :is_guarded
    SET LOCAL search_path = pg_catalog, pg_temp;
    WITH RECURSIVE reached (id) AS (
        SELECT to_regclass(name)::oid FROM unnest(ARRAY[RELATIONS]) name
        UNION SELECT conrelid FROM pg_constraint JOIN reached ON id = confrelid)
    SELECT string_agg(to_json(rolname)::text, ', ') AS ordinary_owners FROM pg_roles r
    WHERE NOT rolsuper AND (
        r.oid IN (SELECT relowner FROM pg_class JOIN reached ON id = oid)
        OR EXISTS (SELECT FROM pg_trigger JOIN reached ON id = tgrelid JOIN pg_proc p ON p.oid = tgfoid
                   WHERE NOT tgisinternal AND (proowner = r.oid OR has_table_privilege(r.oid, tgrelid, 'TRIGGER')))) \gset
    \if :{?ordinary_owners}
        \warn 'These roles own the tables, or may have added triggers:' :ordinary_owners
        DO $$BEGIN RAISE insufficient_privilege USING MESSAGE = 'this script would run the code of ordinary roles as a superuser',
            HINT = 'Connect as the owner of the tables. If you trust those roles, give psql the option -v trust_owners=on.'; END$$;
    \endif
    -- An ordinary role could overload a function or an operator in the schemas that are omitted here.
    SELECT set_config('search_path', concat(string_agg(quote_ident(nspname), ', ' ORDER BY place)), true) AS search_path
    FROM unnest(:'schemas'::name[]) WITH ORDINALITY listed (nspname, place) JOIN pg_namespace n USING (nspname)
    WHERE NOT EXISTS (SELECT FROM pg_roles r WHERE NOT rolsuper AND (
        rolname <> 'pg_database_owner' AND has_schema_privilege(r.oid, n.oid, 'CREATE')
        OR (r.oid, n.oid) IN (SELECT proowner, pronamespace FROM pg_proc UNION SELECT oprowner, oprnamespace FROM pg_operator))) \gset
\endif
