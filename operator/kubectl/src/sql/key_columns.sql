-- The change stream has only the replica identity of a deleted row, so a key can't be built from other columns.
DO $$
DECLARE
    watched regclass;
    template text;
    needed name;
BEGIN
    FOR watched, template, needed IN VALUES @columns LOOP
        IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = watched AND attname = needed AND attnum > 0) THEN
            RAISE '% has no column "%"', watched, needed USING HINT = format('Use one of its columns in %s.', template);
        ELSIF NOT EXISTS (
            SELECT FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
            LEFT JOIN pg_index ON indrelid = c.oid AND attnum = ANY (indkey[0:indnkeyatts - 1])
            WHERE c.oid = watched AND attname = needed
            AND CASE WHEN relkind = 'p' OR relreplident = 'd' THEN indisprimary
                WHEN relreplident = 'i' THEN indisreplident ELSE relreplident = 'f' END
        ) THEN
            RAISE '% uses the column "%", which is not in the replica identity of %', template, needed, watched
            USING HINT = format('Use only columns of that identity, by default the primary key. Or, unless the table '
                'has partitions, generated columns or a column list in a publication, run: '
                'ALTER TABLE %s REPLICA IDENTITY FULL', watched);
        END IF;
    END LOOP;
END
$$;
