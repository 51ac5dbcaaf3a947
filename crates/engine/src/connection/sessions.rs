//! The sessions that a process has had in a job. It needs a new one after a restore.

use std::sync::OnceLock;

use downpour_client::{Coordinators, Error, Job, Session, SessionOptions};

/// A list of sessions, oldest first. It only grows, so references to a session stay valid.
pub(super) struct Sessions {
    first: Link,
    options: SessionOptions,
}

struct Link {
    session: Session,
    next: OnceLock<Box<Link>>,
}

impl Sessions {
    /// Starts with a session that was opened with `options`.
    pub(super) fn new(session: Session, options: SessionOptions) -> Self {
        Self { first: Link { session, next: OnceLock::new() }, options }
    }

    pub(super) fn options(&self) -> &SessionOptions {
        &self.options
    }

    pub(super) fn current(&self) -> &Session {
        &self.last().session
    }

    /// Joins the job that now has this name. The new session carries on the list of lost pushes.
    pub(super) async fn rejoin(
        &self,
        coordinators: &Coordinators,
        name: &str,
    ) -> Result<(), Error> {
        let job = Job::Create(coordinators.job(name).await?.spec);
        let session = Session::open(coordinators, &job, self.options.clone()).await?;
        session.inherit_rolled_back(self.current().rolled_back());
        session.set_in_group(self.current().is_in_group());
        let mut link = Box::new(Link { session, next: OnceLock::new() });
        while let Err(refused) = self.last().next.set(link) {
            link = refused;
        }
        Ok(())
    }

    fn last(&self) -> &Link {
        let mut link = &self.first;
        while let Some(next) = link.next.get() {
            link = next;
        }
        link
    }
}
