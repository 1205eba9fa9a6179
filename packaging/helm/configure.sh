# Run by the Job of templates/configure.yaml. DURABILITY is a level, and RULES a JSON array; each is left alone if it is empty.
# shellcheck shell=bash
set -eu
# Like "bihactl run", ignore line endings after the password.
while [[ $SECRET == *[$'\r\n'] ]]; do SECRET=${SECRET%?}; done
export PGPASSWORD=$SECRET PGDATABASE=biha_db PGCONNECT_TIMEOUT=5 PGTARGETSESSIONATTRS=read-write

until psql -Xqc ''; do sleep 2; done
psql -Xq -v ON_ERROR_STOP=1 -v durability="$DURABILITY" -v rules="${RULES:-}" <<'SQL'
SELECT biha.set_durability(split_part(:'durability', ',', 1), coalesce(nullif(split_part(:'durability', ',', 2), ''), 'wait'))
WHERE :'durability' <> '';

-- New nodes and this Job log in to biha_db as the superuser. Without the last rule, a node's own rule would admit all other clients.
-- The method md5 uses SCRAM unless the stored password is an MD5 hash.
SELECT biha.set_client_rules('pg_hba', CASE WHEN rules = '{}' THEN rules ELSE
    format('host biha_db "%s" all md5', replace(current_user, '"', '""')) || rules || text 'host all all all reject' END)
FROM (SELECT ARRAY(SELECT json_array_elements_text(nullif(:'rules', '')::json))) AS given (rules)
WHERE :'rules' <> '';
SQL
