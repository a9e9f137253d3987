//! Catches a panic of the application's code, and says where it happened.

use std::{
    any::Any,
    cell::RefCell,
    fmt,
    future::poll_fn,
    panic::{self, AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::pin,
    sync::Once,
    task::Poll,
};

use crate::codec::printable;

/// What the panic hook records.
struct LastPanic {
    message: String,
    location: String,
}

thread_local! {
    static LAST: RefCell<Option<LastPanic>> = const { RefCell::new(None) };
}

/// Gets the name of one of the application's tasks, and the message of its panic.
#[cfg(feature = "virtual-time")]
type Listener = Box<dyn Fn(&str, &str)>;

#[cfg(feature = "virtual-time")]
thread_local! {
    static LISTENER: RefCell<Option<Listener>> = const { RefCell::new(None) };
}

/// Reports this thread's panics in leader tasks and deliveries, until the result is dropped. A node itself only runs such
/// a task again.
#[cfg(feature = "virtual-time")]
#[must_use]
pub fn on_task_panic(listener: Listener) -> impl Sized {
    struct Guard;
    impl Drop for Guard {
        fn drop(&mut self) {
            LISTENER.take();
        }
    }

    LISTENER.set(Some(listener));
    Guard
}

/// A panic that was caught.
pub(crate) struct Panic {
    payload: Box<dyn Any + Send>,
    location: Option<String>,
}

/// Adds a panic hook that records locations, which a panic's payload lacks. The previous hook is still called.
pub(crate) fn record_panic_locations() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let last = info.location().map(|location| LastPanic {
                message: message_of(info.payload()).to_owned(),
                location: location.to_string(),
            });
            let _thread_is_ending = LAST.try_with(|cell| cell.replace(last));
            previous(info);
        }));
    });
}

/// Runs `code`. The caller must not use what a panic may have left half changed.
pub(crate) fn catch<T>(code: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(code)).map_err(Panic::new)
}

/// Runs `future`, which is dropped if it panics.
pub(super) async fn catch_future<T>(future: impl Future<Output = T>) -> Result<T, Panic> {
    let mut future = pin!(future);
    poll_fn(|cx| match catch(|| future.as_mut().poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// Like [`catch_future`], for the application's task of this `name`. A simulation hears of its panic.
#[cfg_attr(not(feature = "virtual-time"), expect(unused_variables))]
pub(crate) async fn catch_task<T>(name: &str, task: impl Future<Output = T>) -> Result<T, Panic> {
    let result = catch_future(task).await;

    #[cfg(feature = "virtual-time")]
    if let Err(panic) = &result {
        LISTENER.with_borrow(|listener| {
            if let Some(listener) = listener {
                listener(name, message_of(&*panic.payload));
            }
        });
    }
    result
}

impl Panic {
    #[cold]
    fn new(payload: Box<dyn Any + Send>) -> Self {
        // `resume_unwind` calls no hook, so the record may be that of an earlier panic.
        let location = match LAST.take() {
            Some(last) if last.message == message_of(&*payload) => Some(last.location),
            Some(_) | None => None,
        };
        Self { payload, location }
    }

    pub(crate) fn resume(self) -> ! {
        resume_unwind(self.payload)
    }
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = printable(message_of(&*self.payload));
        match &self.location {
            Some(location) => write!(f, "panicked at {location}: {message}"),
            None => write!(f, "panicked: {message}"),
        }
    }
}

fn message_of(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref().copied()).unwrap_or("no message")
}
