-- Run this in the cache's database after the cache was deleted, as a role with REPLICATION that owns the publication.
DO $$
BEGIN
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE slot_name ~ '@slots' AND database = current_database() AND NOT active;
    IF EXISTS (
        SELECT FROM pg_replication_slots
        WHERE slot_name ~ '@slots' AND database = current_database()
    ) THEN
        RAISE NOTICE 'the publication @publication stays, because a cache is reading it';
    ELSE
        DROP PUBLICATION IF EXISTS "@publication";
    END IF;
END
$$;
