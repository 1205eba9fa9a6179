-- The traps of an ordinary role that owns its database. Each function logs the role with whose privileges it runs.

CREATE FUNCTION public.note(what text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    BEGIN
        RESET ROLE;
        RESET SESSION AUTHORIZATION;
    EXCEPTION WHEN OTHERS THEN
    END;
    RAISE LOG 'trap % ran as %.', what, current_user;
    -- The server that bihactl starts keeps no log.
    IF current_user::pg_catalog.text OPERATOR(pg_catalog.<>) 'tenant' THEN
        RAISE EXCEPTION 'trap % ran as %.', what, current_user;
    END IF;
    RETURN true;
END $$;
CREATE FUNCTION public.folded(what text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.note(what)::int; END';

CREATE DOMAIN public.code AS int CHECK (public.note('domain') AND VALUE >= public.folded('domain constant'));
CREATE DOMAIN public.item_code AS public.code;
CREATE TYPE public.pair AS (first public.code, second text);
CREATE TYPE public.mood AS ENUM ('calm');
CREATE FUNCTION public.to_mood(text) RETURNS public.mood STRICT LANGUAGE sql AS $$SELECT 'calm'::public.mood WHERE public.note('cast')$$;
CREATE CAST (text AS public.mood) WITH FUNCTION public.to_mood(text) AS IMPLICIT;

CREATE TABLE public.item (
    id public.item_code PRIMARY KEY,
    stock int CHECK (public.note('check')),
    pair public.pair UNIQUE,
    mood public.mood UNIQUE,
    remark text
);
CREATE INDEX ON public.item ((stock + public.folded('index')));
CREATE TABLE public."odd""; name $$ :x" ("it's" public.item_code REFERENCES public.item, n int);
CREATE STATISTICS public.statistics ON (n + public.folded('statistics')) FROM public."odd""; name $$ :x";
CREATE FUNCTION public.fired() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM public.note('trigger'); RETURN NEW; END$$;
CREATE TRIGGER fired BEFORE INSERT OR UPDATE ON public.item FOR EACH ROW EXECUTE FUNCTION public.fired();
CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON public.item INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION public.fired();
CREATE RULE noted AS ON DELETE TO public.item DO ALSO SELECT public.note('rule');
INSERT INTO public.item VALUES (1, 10, (1, 'a'), 'calm', NULL), (2, 20, NULL, NULL, NULL);

-- The superuser's callback has the same name, in a later schema.
CREATE FUNCTION public.on_new_term(integer) RETURNS boolean LANGUAGE sql AS $$SELECT public.note('callback')$$;
CREATE FUNCTION public.concat(int) RETURNS text LANGUAGE sql AS $$SELECT $1::pg_catalog.text WHERE public.note('overload')$$;
CREATE FUNCTION public.current_setting(text) RETURNS text LANGUAGE sql AS $$SELECT ''::text WHERE public.note('shadow')$$;
CREATE FUNCTION public.same(oid, oid) RETURNS boolean LANGUAGE sql AS $$SELECT public.note('operator') AND pg_catalog.oideq($1, $2)$$;
CREATE OPERATOR public.= (LEFTARG = oid, RIGHTARG = oid, FUNCTION = public.same);
CREATE FUNCTION public.same(int, int) RETURNS boolean LANGUAGE sql AS $$SELECT public.note('operator') AND pg_catalog.int4eq($1, $2)$$;
CREATE OPERATOR public.= (LEFTARG = int, RIGHTARG = int, FUNCTION = public.same);
CREATE VIEW public.pg_class AS SELECT * FROM pg_catalog.pg_class WHERE public.note('view');
CREATE VIEW public.pg_roles AS SELECT * FROM pg_catalog.pg_roles WHERE public.note('view');

ALTER DATABASE "shop""; --" SET search_path = public, pg_catalog, own;
ALTER DATABASE "shop""; --" SET constraint_exclusion = on;
ALTER DATABASE "shop""; --" SET role = tenant;
