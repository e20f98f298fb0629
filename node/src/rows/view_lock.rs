//! The lock of a shard's [`View`]. It reports its holders, which [must not wait for the disk](super::store::disk_waits).

use super::store::disk_waits::HeldLock;
use super::view::View;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};

/// A view that one owner writes and many sessions read.
pub struct ViewLock(RwLock<View>);

/// A guard of a [`ViewLock`].
pub struct Locked<G> {
    guard: G,
    _held: HeldLock,
}

/// A view that is locked against writes.
pub type ViewGuard<'a> = Locked<RwLockReadGuard<'a, View>>;

impl ViewLock {
    #[must_use]
    pub fn new(view: View) -> Self {
        Self(RwLock::new(view))
    }

    pub fn read(&self) -> ViewGuard<'_> {
        Locked { guard: self.0.read(), _held: HeldLock::begin() }
    }

    pub fn write(&self) -> Locked<RwLockWriteGuard<'_, View>> {
        Locked { guard: self.0.write(), _held: HeldLock::begin() }
    }
}

#[cfg(test)]
impl ViewLock {
    pub fn get_mut(&mut self) -> &mut View {
        self.0.get_mut()
    }

    pub fn into_inner(self) -> View {
        self.0.into_inner()
    }
}

impl<G: Deref<Target = View>> Deref for Locked<G> {
    type Target = View;

    fn deref(&self) -> &View {
        &self.guard
    }
}

impl<G: DerefMut<Target = View>> DerefMut for Locked<G> {
    fn deref_mut(&mut self) -> &mut View {
        &mut self.guard
    }
}
