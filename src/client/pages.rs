//! Fetches the pages of a list, and starts over if its replica has failed or has discarded them.

use remuda_wire::reasons;

use crate::client::Client;
use crate::error::Error;
use crate::retry::CallOptions;
use crate::rpc::Paged;

/// The maximum number of times in a row that a list starts over without having got further than before.
const MAX_RESTARTS: u32 = 2;

/// The pages of a list, from [`Client::pages`].
pub struct Pages<R> {
    client: Client,
    first_request: R,
    /// The token of the next page, and the URL of the replica that issued it.
    next_page: Option<(String, String)>,
    /// The number of pages fetched since the list last started.
    fetched: u64,
    /// The highest value that `fetched` had when the list started over, or zero if it never has.
    furthest: u64,
    restarts: u32,
}

impl<R: Paged> Pages<R> {
    pub(crate) const fn new(client: Client, first_request: R) -> Self {
        Self { client, first_request, next_page: None, fetched: 0, furthest: 0, restarts: 0 }
    }

    /// Fetches the next page. The last one has an empty `next_page_token`. If the list has expired, this returns the
    /// first page of a new one, which [`Pages::is_at_first_page`] reveals.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::request`].
    pub async fn next(&mut self) -> Result<R::Answer, Error> {
        match self.fetch().await {
            Err(error) if error.is(reasons::PAGE_EXPIRED.name) => {
                self.restarts = if self.fetched > self.furthest { 1 } else { self.restarts + 1 };
                if self.restarts > MAX_RESTARTS {
                    return Err(error);
                }

                self.furthest = self.furthest.max(self.fetched);
                self.fetched = 0;
                self.next_page = None;
                self.fetch().await
            }
            done => done,
        }
    }

    /// Returns `true` if the latest page was the first of the list.
    pub const fn is_at_first_page(&self) -> bool {
        self.fetched == 1
    }

    async fn fetch(&mut self) -> Result<R::Answer, Error> {
        let mut request = self.first_request.clone();
        let mut client = self.client.clone();
        let mut options = CallOptions::default();

        // A page token is only valid at the replica that issued it. Large pages can make every replica seem faulty, so
        // a list that has already started over waits for its replica.
        if let Some((token, url)) = self.next_page.clone() {
            request.at_page(token);
            options.first = Some(url);
            if self.restarts > 0 {
                client = client.staying_with_faulty_replicas();
                options.attempt = options.total;
            }
        }

        let page = client.request_with(options, request).await?;
        self.fetched += 1;
        self.next_page = Some((R::next_page(&page.answer).to_owned(), page.url));
        Ok(page.answer)
    }
}
