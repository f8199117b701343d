-- Describes each row of `watched`, which catalog.rs defines. Reads only the catalog, so it waits for no table lock and
-- needs no privilege. `to_jsonb` reads columns that older versions of PostgreSQL lack.
SELECT c.oid, quote_ident(n.nspname) || '.' || quote_ident(c.relname),
    CASE WHEN p.puballtables THEN c.oid ELSE r.oid END, checked.*
FROM watched w
-- Unlike `to_regclass`, this lookup can't fail, so one wrong name doesn't hide the other tables.
CROSS JOIN LATERAL (SELECT CASE
    WHEN w.name || '.' ~ '^(("([^"]|"")+"|[A-Za-z_\u0080-\uffff][\w$\u0080-\uffff]*)\.){1,2}$'
    THEN parse_ident(w.name)::name[] END AS parts) AS parsed
LEFT JOIN LATERAL (SELECT * FROM pg_class WHERE relname = parts[cardinality(parts)] AND CASE cardinality(parts)
    WHEN 1 THEN pg_table_is_visible(oid)
    ELSE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = parts[1]) END LIMIT 1) AS c ON true
LEFT JOIN pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN pg_publication p ON p.pubname = w.publication
LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid
CROSS JOIN LATERAL (
    WITH RECURSIVE descendants(id, link) AS (
        SELECT c.oid, ''
        UNION SELECT inhrelid, i.xmin::text FROM descendants JOIN pg_inherits i ON inhparent = id
    ), tree AS (
        SELECT id, link, t.* FROM descendants,
            LATERAL (SELECT relkind, relpersistence, relreplident, relfilenode FROM pg_class WHERE oid = id OFFSET 0) t
    ), columns AS (
        SELECT xmin AS version, attnum, attname, atttypid, attgenerated FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    ), cached AS (
        SELECT * FROM columns WHERE NOT w.is_loaded OR attname = ANY (w.keys || w.loaded)
    ), identities AS (
        -- A future partition inherits only the primary key. A deferrable primary key is no replica identity.
        SELECT id, relkind, relreplident, ARRAY(
            SELECT attname::text FROM pg_attribute WHERE attrelid = id AND attnum > 0 AND NOT attisdropped
            AND (relkind <> 'p' AND relreplident = 'f' OR EXISTS (
                SELECT FROM pg_index WHERE indrelid = id AND indimmediate AND indisvalid
                AND attnum = ANY (indkey[0:indnkeyatts - 1])
                AND CASE WHEN relkind = 'p' OR relreplident = 'd' THEN indisprimary
                    ELSE relreplident = 'i' AND indisreplident END))) AS names
        FROM tree
    ), unpublishable AS (
        -- Since PostgreSQL 18, updates fail if one of these columns is in the replica identity.
        SELECT attname::text FROM columns WHERE current_setting('server_version_num')::int >= 180000
        AND attgenerated <> '' AND attgenerated::text IS DISTINCT FROM to_jsonb(p) ->> 'pubgencols'
    ), types(id) AS (
        -- The types within domains, arrays, ranges and composite types. Built-in types have IDs below 16384.
        SELECT atttypid FROM cached
        UNION SELECT unnest((
            SELECT ARRAY[typbasetype, typelem] || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid)
                || ARRAY(SELECT rngsubtype FROM pg_range WHERE id IN (rngtypid, rngmultitypid))
            FROM pg_type WHERE oid = id)) FROM types WHERE id >= 16384
    )
    SELECT
        -- Whether updates would fail if the table were published.
        EXISTS (SELECT FROM identities WHERE names = '{}' OR names && ARRAY(TABLE unpublishable)),
        -- The first check that fails, with its fix.
        coalesce(
            CASE WHEN c.oid IS NULL THEN 'does not exist; check its schema, and the case of its name'
            WHEN EXISTS (SELECT FROM tree WHERE relkind NOT IN ('r', 'p'))
                THEN 'is a view or has foreign rows, whose changes PostgreSQL does not stream; name an ordinary table'
            WHEN w.is_loaded AND c.relrowsecurity
                THEN 'has row security, but all clients would share the cached rows; name a table without it'
            WHEN c.relispartition
                THEN 'is a partition, whose changes may be streamed under another name; name the partitioned table'
            WHEN c.relkind = 'r' AND EXISTS (SELECT FROM tree WHERE id <> c.oid)
                THEN 'has tables that inherit from it, whose changes are not streamed under its name; name those '
                    'tables, or use partitions' END,
            (SELECT 'has unlogged rows, whose changes PostgreSQL does not stream; run: ALTER TABLE '
                || min(id)::regclass || ' SET LOGGED' FROM tree WHERE relpersistence <> 'p'),
            (SELECT 'has no column "' || min(key) || '"; use one of its columns in the key'
                FROM unnest(w.keys) AS key WHERE key NOT IN (SELECT attname FROM columns)),
            (SELECT 'generates the column "' || min(attname::text)
                || '", so PostgreSQL does not stream it; use another column in the key'
                FROM columns WHERE attname = ANY (w.keys) AND attgenerated <> ''),
            (SELECT format('may have several rows for one key; run: CREATE UNIQUE INDEX ON %s (%I)',
                    c.oid::regclass, attname)
                FROM columns WHERE w.is_loaded AND attname = w.keys[1] AND NOT EXISTS (
                    SELECT FROM pg_index WHERE indrelid = c.oid AND indisunique AND indisvalid
                    AND indnkeyatts = 1 AND indkey[0] = attnum AND indpred IS NULL)),
            -- Before the advice on the replica identity, because FULL with a column list makes updates fail.
            CASE WHEN to_jsonb(r) ->> 'prqual' IS NOT NULL OR to_jsonb(r) ->> 'prattrs' IS NOT NULL AND EXISTS (
                    SELECT FROM identities WHERE relreplident = 'f' OR names = '{}' OR NOT names @> w.keys)
                THEN format('is published only in part, with a row filter or a column list; run: '
                    'ALTER PUBLICATION %I DROP TABLE %s', p.pubname, c.oid::regclass) END,
            (SELECT CASE WHEN names = '{}' OR names && ARRAY(TABLE unpublishable)
                    THEN 'lacks a usable replica identity, so UPDATE and DELETE fail whenever it is in a publication; '
                    ELSE 'does not stream all columns of its keys when a row is deleted; ' END
                || format(CASE WHEN relkind = 'p'
                    THEN 'use only columns of the primary key; to add one: ALTER TABLE %s ADD PRIMARY KEY (...)'
                WHEN EXISTS (SELECT FROM pg_publication_rel listing
                        WHERE listing.prrelid IN (id, c.oid) AND to_jsonb(listing) ->> 'prattrs' IS NOT NULL)
                    THEN 'a publication lists the columns of %s, so a wider replica identity would make updates fail; '
                        'use only columns of its replica identity, or first remove that column list'
                WHEN EXISTS (TABLE unpublishable)
                    THEN 'choose a unique index that has the columns of the keys and no generated column: '
                        'ALTER TABLE %s REPLICA IDENTITY USING INDEX ...'
                ELSE 'run: ALTER TABLE %s REPLICA IDENTITY FULL' END, id::regclass)
                FROM identities WHERE names = '{}' OR names && ARRAY(TABLE unpublishable) OR NOT names @> w.keys
                ORDER BY id <> c.oid, id LIMIT 1),
            (SELECT 'has no column ' || string_agg(quote_ident(wanted), ', ')
                || '; add it, or load other columns under a new key'
                FROM unnest(w.loaded) AS wanted WHERE wanted NOT IN (SELECT attname FROM columns)),
            (SELECT 'has a loaded column with the type ' || min(id::regtype::text)
                || ', whose text changes when another object is renamed; load other columns'
                FROM types JOIN pg_type ON oid = id WHERE w.is_loaded AND id < 16384 AND typname ~ '^_?(reg|aclitem)'),
            CASE WHEN NOT (p.pubinsert AND p.pubupdate AND p.pubdelete AND p.pubtruncate)
                THEN format('is published only in part; once all tables of the publication have a replica identity, '
                    'run: ALTER PUBLICATION %I SET (publish = ''insert, update, delete, truncate'')', p.pubname)
            WHEN c.relkind = 'p' AND NOT p.pubviaroot
                THEN format('is published under the names of its partitions; run: '
                    'ALTER PUBLICATION %I SET (publish_via_partition_root = true)', p.pubname) END),
        -- The definition. The `xmin` of a catalog row also reveals a change that was undone since the last check.
        -- A rename updates the table's row type, whereas GRANT and TRUNCATE would also update its row in `pg_class`.
        sha256(textsend(concat_ws(' ', r.oid,
            (SELECT xmin FROM pg_type WHERE oid = c.reltype),
            ARRAY(SELECT (id, link) FROM tree ORDER BY id),
            ARRAY(SELECT (attnum, version) FROM cached ORDER BY attnum),
            ARRAY(SELECT (
                ARRAY(SELECT xmin FROM pg_enum WHERE enumtypid = id ORDER BY oid),
                ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = id)
                    ORDER BY attnum)) FROM types WHERE id >= 16384 ORDER BY id)))),
        -- The files. A table that is published by name can't become unlogged, and its TRUNCATE is streamed.
        sha256(textsend(ARRAY(SELECT relfilenode FROM tree WHERE id <> c.oid OR r.oid IS NULL ORDER BY id)::text))
) AS checked
ORDER BY w.position
