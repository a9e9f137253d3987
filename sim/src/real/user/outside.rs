//! [`outside`]: what a test keeps outside the cluster, for each run.

use std::{
    any::{Any, type_name},
    cell::RefCell,
    fmt::Debug,
    rc::Rc,
};

use crate::real::checks::journal::shown;

trait Value: Any + Debug {}

impl<T: Any + Debug> Value for T {}

thread_local! {
    /// A run has one thread to itself. Each value is a [`Cell`].
    static VALUES: RefCell<Option<Vec<Rc<dyn Value>>>> = const { RefCell::new(None) };
}

/// Prints as the value in it does.
struct Cell<T>(RefCell<T>);

impl<T: Debug> Debug for Cell<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.borrow().fmt(f)
    }
}

/// Gives access to a part of the world outside the cluster, such as a mock payment service, or what the clients have
/// been told.
///
/// Each run has one value of each type, which begins as its default and survives every crash. Use it from the clients,
/// tasks and conditions of an [`AppBuilder`](super::AppBuilder). A failure prints it.
///
/// ```
/// use quorate_sim::{Simulation, outside};
/// # #[derive(Clone, Default, Debug, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl quorate::App for Counter {
/// #     type Command = u64;
/// #     type Reply = ();
/// #     fn apply(&mut self, amount: u64) { self.0 += amount; }
/// # }
///
/// #[derive(Default, Debug)]
/// struct Receipts(u64);
///
/// Simulation::builder()
///     .app(Counter::default)
///     .client(|node, _rng| async move {
///         node.propose(1).await?;
///         outside(|receipts: &mut Receipts| receipts.0 += 1);
///         Ok(())
///     })
///     .finally("no deposit is lost", |counter| outside(|receipts: &mut Receipts| counter.0 >= receipts.0))
///     .seeds(0..1)
///     .run()
///     .unwrap();
/// ```
///
/// # Panics
/// If it is not called in the simulation of a service, or if `access` asks for the same type again.
#[doc(alias = "world", alias = "mock")]
#[track_caller]
#[expect(clippy::panic, reason = "it reports a mistake in a test")]
pub fn outside<T: Default + Debug + 'static, R>(access: impl FnOnce(&mut T) -> R) -> R {
    let find = |values: &Option<Vec<Rc<dyn Value>>>| {
        let mut all = values.as_ref()?.iter();
        Some(all.find_map(|value| (value.clone() as Rc<dyn Any>).downcast::<Cell<T>>().ok()))
    };
    let Some(found) = VALUES.with_borrow(find) else {
        panic!("`outside` works only in the clients, tasks and conditions of a service's simulation");
    };

    let cell = found.unwrap_or_else(|| {
        let new = Rc::new(Cell(RefCell::new(T::default())));
        VALUES.with_borrow_mut(|values| values.get_or_insert_default().push(new.clone()));
        new
    });
    let Ok(mut value) = cell.0.try_borrow_mut() else {
        panic!(
            "`outside` was called for `{}` within another such call. Use the value of that one",
            type_name::<T>()
        );
    };
    access(&mut value)
}

/// The values of one run.
pub(super) struct Scope(());

impl Scope {
    pub(super) fn enter() -> Self {
        VALUES.set(Some(Vec::new()));
        Self(())
    }

    /// Returns a line for each value, to follow a failure's message.
    pub(super) fn describe(&self) -> String {
        let values = VALUES.with_borrow(Clone::clone).unwrap_or_default();
        values.iter().map(|value| format!("\n  outside: {}", shown(value))).collect()
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        VALUES.take();
    }
}
