use std::collections::BTreeMap;

use bytes::{Buf, BytesMut};
use proptest::prelude::*;

use super::*;
use crate::{
    clock::Millis,
    resp::{Listing, OutputBuffer, Protocol, Reply, Shape},
};

const KINDS: [Kind; 4] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List];

/// A collection in the form in which an entry stores it.
enum Stored {
    Packed(Vec<u8>),
    Large(Arc<Collection>),
}

struct Tested {
    kind: Kind,
    stored: Stored,
    /// By name or, in a list, by rank.
    expected: BTreeMap<Vec<u8>, (Option<u64>, Vec<u8>)>,
}

impl Tested {
    fn new(kind: Kind) -> Self {
        Self { kind, stored: Stored::Packed(Vec::new()), expected: BTreeMap::new() }
    }

    fn edit(&mut self, edits: &[u8]) {
        self.stored = match std::mem::replace(&mut self.stored, Stored::Packed(Vec::new())) {
            Stored::Packed(old) => match edit_packed(self.kind, &old, edits, HashOrder::new(7, b"")) {
                Edited::Packed(new) => Stored::Packed(new),
                Edited::Large(new) => Stored::Large(new),
            },
            Stored::Large(mut collection) => {
                Arc::make_mut(&mut collection).apply(edits);
                Stored::Large(collection)
            }
        };
    }

    fn view(&self) -> CollectionView<'_> {
        match &self.stored {
            Stored::Packed(bytes) => CollectionView::packed(bytes),
            Stored::Large(collection) => CollectionView::large(collection),
        }
    }

    /// Applies a change to the expected elements, and returns the packed edit.
    fn change(&mut self, name: u16, rank: u64, length: usize, is_put: bool) -> Vec<u8> {
        let name = format!("name {name}").into_bytes();
        let is_list = self.kind == Kind::List;
        let ranked = match self.kind {
            Kind::Hash => rank.is_multiple_of(3),
            Kind::Set => false,
            Kind::SortedSet | Kind::List => true,
        };
        let rank = ranked.then_some(rank);
        let data = if matches!(self.kind, Kind::Hash | Kind::List) { vec![length as u8; length] } else { Vec::new() };
        let element = Element { name: if is_list { &[] } else { &name }, rank, data: &data };
        let key = if is_list { rank.unwrap().to_be_bytes().to_vec() } else { name.clone() };
        let mut edits = Vec::new();
        if is_put {
            push(Edit::Put(element), &mut edits);
            self.expected.insert(key, (rank, data.clone()));
        } else {
            push(Edit::Remove(element), &mut edits);
            self.expected.remove(&key);
        }
        edits
    }

    fn check(&self) {
        let view = self.view();
        assert_eq!(view.len(), self.expected.len());
        let mut expected: Vec<(Vec<u8>, Option<u64>, Vec<u8>)> =
            self.expected.iter().map(|(key, (rank, data))| (key.clone(), *rank, data.clone())).collect();
        let owned = |element: Element<'_>| {
            let key = if self.kind == Kind::List {
                element.rank.unwrap().to_be_bytes().to_vec()
            } else {
                element.name.to_vec()
            };
            (key, element.rank, element.data.to_vec())
        };
        let mut all: Vec<_> = view.elements().map(owned).collect();
        if self.kind != Kind::List {
            all.sort();
        }
        assert_eq!(all, expected);
        if self.kind != Kind::List {
            for (name, rank, data) in &expected {
                assert_eq!(view.get(name), Some(Element { name, rank: *rank, data }));
            }
            assert_eq!(view.get(b"none"), None);
            let mut scanned = Vec::new();
            let mut from = Some(0);
            while let Some(position) = from {
                from = view.scan(position, |element| {
                    scanned.push(owned(element));
                    scanned.len() % 10 != 0
                });
            }
            scanned.sort();
            assert_eq!(scanned, expected);
        }
        expected.retain(|(_, rank, _)| rank.is_some());
        expected.sort_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        if self.kind == Kind::Hash {
            assert!(view.expiring_fields().map(|field| field.rank).eq(expected.iter().map(|field| field.1)));
            let live = view.at(Millis(500));
            let expired = expected.iter().filter(|field| field.1 < Some(500)).count();
            assert_eq!(live.len(), view.len() - expired);
            assert_eq!(read(live.excerpt_of_all(), owned).len(), live.len());
        }
        if !self.kind.is_sorted() {
            return;
        }
        for rank in [0, 500, 1000] {
            let before = expected.iter().filter(|element| element.1 < Some(rank)).count();
            assert_eq!(view.count(|element| element.rank < Some(rank)), before);
            let places = before / 3..before;
            let mut wanted = expected[places.clone()].to_vec();
            assert_eq!(view.range(places.clone()).map(owned).collect::<Vec<_>>(), wanted);
            let excerpt = view.excerpt(places.clone(), Order::Ascending);
            assert_eq!(excerpt.size(), pack(view.range(places.clone()).map(Edit::Put)).len());
            assert_eq!(read(excerpt, owned), wanted);
            wanted.reverse();
            assert_eq!(read(view.excerpt(places, Order::Descending), owned), wanted);
        }
    }
}

fn read<T>(mut excerpt: Excerpt, owned: impl Fn(Element<'_>) -> T) -> Vec<T> {
    let mut all = Vec::new();
    while excerpt.read_page(|element, _| all.push(owned(element))) {}
    all
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_collection_has_what_was_put_and_not_removed(
        kind in prop::sample::select(KINDS.to_vec()),
        together in prop_oneof![Just(1_usize), Just(7), Just(250)],
        most in prop_oneof![Just(8_u16), Just(60), Just(2000)],
        changes in prop::collection::vec((any::<u16>(), 0..1000_u64, 0..90_usize, 0..4_u8), 0..600))
    {
        let mut tested = Tested::new(kind);
        for changes in changes.chunks(together) {
            let change = |&(name, rank, length, put): &(u16, u64, usize, u8)| tested.change(name % most, rank, length, put > 0);
            let edits: Vec<u8> = changes.iter().flat_map(change).collect();
            tested.edit(&edits);
        }
        tested.check();
        // A copy that is rebuilt from pieces has the same elements.
        let mut copy = Tested::new(kind);
        let mut position = Some(0);
        while let Some(from) = position {
            let (piece, next) = match &tested.stored {
                Stored::Packed(packed) => (packed.get(1..).unwrap_or_default().to_vec(), None),
                Stored::Large(collection) => collection.read_from(from, 300),
            };
            copy.edit(&piece);
            position = next;
        }
        copy.expected = std::mem::take(&mut tested.expected);
        copy.check();
        let excerpt = copy.view().excerpt_of_all();
        // And nothing is left after everything was removed.
        for (key, (rank, _)) in std::mem::take(&mut copy.expected) {
            let mut edits = Vec::new();
            let name = if kind == Kind::List { &[][..] } else { &key };
            push(Edit::Remove(Element { name, rank, data: &[] }), &mut edits);
            copy.edit(&edits);
        }
        copy.check();
        prop_assert!(copy.view().size() < 500);
        prop_assert_eq!(read(excerpt, |_| ()).len(), tested.view().len(), "an excerpt doesn't change");
    }

    #[test]
    fn malformed_elements_end_quietly(bytes: Vec<u8>) {
        let order = HashOrder::new(7, b"");
        for kind in KINDS {
            edit_packed(kind, &[], &bytes, order);
        }
    }
}

#[test]
fn a_change_never_copies_another_long_element() {
    for kind in [Kind::Hash, Kind::List] {
        let mut tested = Tested::new(kind);
        let long_address =
            |tested: &Tested| tested.view().elements().find(|it| it.data.len() > 2000).unwrap().data.as_ptr();
        let first = [tested.change(0, 100, 10, true), tested.change(1, 200, 5000, true)].concat();
        tested.edit(&first);
        let address = long_address(&tested);
        for is_put in [true, false] {
            for name in 2..100 {
                let edit = tested.change(name, u64::from(name) * 4 + 1, 10, is_put);
                tested.edit(&edit);
                assert_eq!(long_address(&tested), address);
            }
            tested.check();
        }
    }
}

#[test]
fn a_listing_shares_a_long_element() {
    let mut tested = Tested::new(Kind::List);
    let edits = [(1, 10), (2, 100_000), (3, 10)].map(|(rank, length)| tested.change(0, rank, length, true));
    tested.edit(&edits.concat());
    let listing = Listing::new(tested.view().excerpt_of_all(), Shape::Values);
    let (mut shared, mut copied) = (OutputBuffer::default(), BytesMut::new());
    listing.to_reply().encode(Protocol::Resp2, &mut copied);
    Reply::Listing(Box::new(listing)).encode(Protocol::Resp2, &mut shared);
    let chunks: Vec<_> = std::iter::from_fn(|| shared.has_remaining().then(|| shared.take_chunk(usize::MAX))).collect();
    assert!(chunks.concat() == copied);
    let long = tested.view().elements().nth(1).unwrap().data;
    assert!(chunks.iter().any(|chunk| chunk.as_ptr() == long.as_ptr()));
}

#[test]
fn a_small_hash_needs_few_bytes() {
    let mut tested = Tested::new(Kind::Hash);
    let mut edits = Vec::new();
    for name in [&b"name"[..], b"mail", b"city"] {
        push(Edit::Put(Element { name, rank: None, data: b"0123456789" }), &mut edits);
    }
    tested.edit(&edits);
    assert!(matches!(tested.stored, Stored::Packed(packed) if packed.len() == 1 + 3 * (2 + 4 + 10)));
}

#[test]
fn a_sum_visits_only_the_elements_near_a_change() {
    let mut hash = Tested::new(Kind::Hash);
    let mut visits_after_adding = |names: Range<u16>| {
        let length = usize::from(names.end);
        let edits: Vec<u8> = names.flat_map(|name| hash.change(name, 1, 20, true)).collect();
        hash.edit(&edits);
        let visits = std::cell::Cell::new(0);
        let sum = hash.view().excerpt_of_all().sum(Measure::EncodedValues, |field| {
            visits.set(visits.get() + 1);
            field.data.len()
        });
        assert_eq!(sum, length * 20);
        visits.get()
    };
    assert_eq!(visits_after_adding(0..10_000), 10_000);
    assert!(visits_after_adding(10_000..10_001) < 200);
}

#[test]
fn a_listing_announces_its_exact_size_after_changes_and_with_expired_fields() {
    let mut hash = Tested::new(Kind::Hash);
    for (names, now) in [(0..3000, 0), (2990..3010, 0), (5..6, 1000)] {
        let edits: Vec<u8> =
            names.flat_map(|name| hash.change(name, name.into(), usize::from(name % 120), true)).collect();
        hash.edit(&edits);
        for shape in [Shape::Names, Shape::Values, Shape::Fields, Shape::Scores] {
            let reply = Reply::Listing(Box::new(Listing::new(hash.view().at(Millis(now)).excerpt_of_all(), shape)));
            for protocol in [Protocol::Resp2, Protocol::Resp3] {
                let mut lazy = OutputBuffer::default();
                let mut eager = BytesMut::new();
                reply.encode(protocol, &mut lazy);
                reply.encode(protocol, &mut eager);
                assert_eq!(lazy.remaining(), eager.len(), "{shape:?} {protocol:?} {now}");
            }
        }
    }
}
