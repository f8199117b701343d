//! A semaphore that serves its waiters in the order of their arrival.
//!
//! An unfair one would starve them: the next command of a pipeline begins when the last one ends, and would take its
//! slot before any waiter has woken up.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

use parking_lot::Mutex;

pub(crate) struct Slots(Arc<Mutex<Line>>);

/// The holders of the slots, followed by the waiters.
struct Line {
    slots: usize,
    places: BTreeMap<u64, Option<Waker>>,
}

/// A place in the line, which is given up on drop.
pub(crate) struct Permit {
    line: Arc<Mutex<Line>>,
    place: u64,
}

impl Line {
    fn first_waiter(&mut self) -> Option<(&u64, &mut Option<Waker>)> {
        if self.places.len() > self.slots { self.places.iter_mut().nth(self.slots) } else { None }
    }

    fn holds_slot(&mut self, place: u64) -> bool {
        self.first_waiter().is_none_or(|(first, _)| place < *first)
    }
}

impl Slots {
    pub(crate) fn new(slots: usize) -> Self {
        Self(Arc::new(Mutex::new(Line { slots, places: BTreeMap::new() })))
    }

    /// Changes the number of slots. Call this before anybody waits.
    pub(crate) fn resize(&self, slots: usize) {
        self.0.lock().slots = slots;
    }

    pub(crate) fn try_acquire(&self) -> Option<Permit> {
        Some(self.enter()).filter(|slot| self.0.lock().holds_slot(slot.place))
    }

    /// Waits for a slot. A dropped future leaves the line.
    pub(crate) async fn acquire(&self) -> Permit {
        let slot = self.enter();
        poll_fn(|context| {
            let mut line = self.0.lock();
            if line.holds_slot(slot.place) {
                return Poll::Ready(());
            }
            line.places.insert(slot.place, Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
        slot
    }

    fn enter(&self) -> Permit {
        let mut line = self.0.lock();
        let place = line.places.last_key_value().map_or(0, |(last, _)| last + 1);
        line.places.insert(place, None);
        Permit { line: self.0.clone(), place }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut line = self.line.lock();
        let next = line.first_waiter().filter(|(first, _)| self.place < **first).and_then(|(_, waker)| waker.take());
        line.places.remove(&self.place);
        drop(line);
        next.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        task::{Context, Wake},
    };

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_released_slot_goes_to_the_oldest_waiter_that_is_left() {
        let slots = Slots::new(2);
        let [first, _second] = [(); 2].map(|()| slots.try_acquire().unwrap());
        let woken = [(); 3].map(|()| Arc::new(Woken::default()));
        let [leaves, mut next, _last] = woken.each_ref().map(|woken| {
            let mut waiter = Box::pin(slots.acquire());
            assert!(waiter.as_mut().poll(&mut Context::from_waker(&woken.clone().into())).is_pending());
            waiter
        });
        let are_woken = || woken.each_ref().map(|woken| woken.0.load(Ordering::Relaxed));

        drop(leaves);
        assert_eq!(are_woken(), [false; 3]);
        drop(first);
        assert_eq!(are_woken(), [false, true, false]);
        assert!(slots.try_acquire().is_none());
        assert!(next.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
