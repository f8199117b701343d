-- Run this in the cache's database, as the owner of the tables.
DO $$
DECLARE
    watched regclass;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = '@publication') THEN
        CREATE PUBLICATION "@publication" WITH (publish_via_partition_root = true);
    END IF;
    FOREACH watched IN ARRAY ARRAY[@tables]::regclass[] LOOP
        CONTINUE WHEN EXISTS (
            SELECT FROM pg_publication p LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid
            WHERE pubname = '@publication' AND (puballtables OR prrelid = watched));
        EXECUTE format('ALTER PUBLICATION "@publication" ADD TABLE ONLY %s', watched);
        -- PostgreSQL rejects the updates of a published table without a replica identity. An error undoes this script.
        -- A future partition inherits only the primary key.
        IF NOT EXISTS (
            SELECT FROM pg_class c LEFT JOIN pg_index i ON indrelid = c.oid AND indimmediate AND indisvalid
            WHERE c.oid = watched AND CASE WHEN relkind = 'p' OR relreplident = 'd' THEN indisprimary
                WHEN relreplident = 'i' THEN indisreplident ELSE relreplident = 'f' END
        ) THEN
            RAISE '% has no usable replica identity', watched USING HINT =
                'Add a primary key. For a table without partitions, ALTER TABLE ... REPLICA IDENTITY FULL works too.';
        END IF;
        -- EXPLAIN deletes nothing, but makes PostgreSQL check the partitions and the generated columns.
        EXECUTE format('EXPLAIN DELETE FROM %s', watched);
    END LOOP;
END
$$;
