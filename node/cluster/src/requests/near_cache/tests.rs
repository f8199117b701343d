use super::*;

const EPOCH: PartitionEpoch = PartitionEpoch(1);
const NOW: Millis = Millis(10_000);

fn near_cache() -> NearCache {
    NearCache::new(NearCacheConfig { ttl: Duration::from_millis(100), hot_reads: 2 }, 1)
}

fn fill(near_cache: &NearCache, key: &[u8], value: &Bytes, number: u64) -> bool {
    near_cache.read(Partition(0), EPOCH, key, NOW);
    near_cache.answered(key, &ForwardedRead { number, at: NOW, epoch: EPOCH }, Some((value, 100)));
    matches!(near_cache.read(Partition(0), EPOCH, key, NOW), NearCacheLookup::Hit(found) if found == value)
}

#[test]
fn bytes_stay_within_their_bound_and_are_given_back() {
    let near_cache = near_cache();
    let value = Bytes::from(vec![0; MAX_VALUE]);
    let held = |watched: &Watched| watched.cached.as_ref().map_or(0, CachedValue::bytes);
    assert!(!fill(&near_cache, b"too long", &Bytes::from(vec![0; MAX_VALUE + 1]), 1));
    let filled = (0..500_u64).filter(|key| fill(&near_cache, &key.to_be_bytes(), &value, 1)).count();
    let of_set = |set: &Mutex<Set>| set.lock().keys.iter().map(held).sum::<usize>();
    let bytes = || near_cache.sets.iter().map(of_set).sum::<usize>();
    assert!(filled > 0 && filled < 500, "{filled}");
    assert_eq!(near_cache.bytes.load(Ordering::Relaxed), bytes());
    assert!(bytes() <= MAX_BYTES);
    near_cache.tick(NOW + Duration::from_millis(99));
    assert!(near_cache.bytes.load(Ordering::Relaxed) > 0);
    near_cache.tick(NOW + Duration::from_millis(100));
    assert_eq!(near_cache.bytes.load(Ordering::Relaxed), 0);
    assert!(fill(&near_cache, b"again", &value, 2));
}

#[test]
fn an_answer_is_ignored_after_a_later_one() {
    let near_cache = near_cache();
    let value = Bytes::from_static(b"value");
    assert!(fill(&near_cache, b"key", &value, 5));
    assert!(!fill(&near_cache, b"key", &Bytes::from_static(b"older"), 4));
    assert!(fill(&near_cache, b"key", &value, 6));
    near_cache.answered(b"key", &ForwardedRead { number: 7, at: NOW, epoch: EPOCH }, None);
    assert!(!fill(&near_cache, b"key", &value, 6));
}

#[test]
fn what_passed_for_a_key_is_remembered_when_others_take_its_place() {
    let near_cache = near_cache();
    let value = Bytes::from_static(b"value");
    near_cache.learn(b"key", 5, None);
    assert!(!fill(&near_cache, b"key", &value, 4), "it was not watched");
    assert!(fill(&near_cache, b"key", &value, 6));
    for other in 0..10_000_u64 {
        for _ in 0..9 {
            near_cache.read(Partition(0), EPOCH, &other.to_be_bytes(), NOW + Duration::from_millis(100));
        }
    }
    assert!(
        matches!(near_cache.read(Partition(0), EPOCH, b"key", NOW), NearCacheLookup::Cold | NearCacheLookup::Hot),
        "its place is gone"
    );
    assert!(!fill(&near_cache, b"key", &value, 5));
    assert!(fill(&near_cache, b"key", &value, 7));
}

#[test]
fn a_hot_key_keeps_its_place_among_many_cold_ones() {
    let near_cache = near_cache();
    let mut hot = 0;
    for round in 0..1000_u64 {
        let now = NOW + Duration::from_millis(round * 5);
        hot += u64::from(!matches!(near_cache.read(Partition(0), EPOCH, b"hot", now), NearCacheLookup::Cold));
        for other in 0..200_u64 {
            near_cache.read(Partition(0), EPOCH, &(round * 1000 + other).to_be_bytes(), now);
        }
    }
    assert!(hot > 950, "{hot}");
}
