-- Run this in the cache's database after the cache was deleted: as an administrator, or first as the replication role
-- and then as the owner of the publication.
DO $$
BEGIN
    BEGIN
        PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
        WHERE slot_name ~ '@slots' AND database = current_database() AND NOT active;
    EXCEPTION WHEN insufficient_privilege THEN
        RAISE 'this role may not drop replication slots' USING HINT = 'Run this script as the replication role first.';
    END;
    IF EXISTS (
        SELECT FROM pg_replication_slots
        WHERE slot_name ~ '@slots' AND database = current_database()
    ) THEN
        RAISE NOTICE 'the publication @publication stays, because a cache is reading it';
    ELSIF EXISTS (SELECT FROM pg_publication WHERE pubname = '@publication' AND NOT pg_has_role(pubowner, 'USAGE')) THEN
        RAISE NOTICE 'the slots are gone; to drop the publication @publication, run this script again as its owner';
    ELSE
        DROP PUBLICATION IF EXISTS "@publication";
    END IF;
END
$$;
