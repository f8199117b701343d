//! The main loop. Each step copies one batch of changed keys, compares one, and does one page of a scan if one is
//! running.

use std::{
    collections::BTreeSet,
    mem,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use tokio::time::sleep;

use super::{
    changes::{Batch, Changes},
    console::{Confirmations, Progress, Status},
    fault::{Fault, Faults, Location},
    outcome::MigrationOutcome,
    pair::{Action, KeyOutcome, Pair, Plan},
    scan::{self, Scan},
    scope::Role,
    side::{Continuity, Unavailable},
    switchover::{Switchover, Verdict},
};
use crate::{output::error_line, replies::KEYS_PER_PAGE};

/// Twice a page, so that a scan doesn't make the lag grow.
const CHANGES_PER_STEP: usize = 2 * KEYS_PER_PAGE;
/// A scan gets this many times the time that changes of large keys have taken.
const SCAN_SHARE: u32 = 3;
/// Lets the changes of a hot key accumulate.
const IDLE_PAUSE: Duration = Duration::from_millis(50);
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// So the step after a reconnect begins with a survey, which notices a restart before any key is deleted.
const RETRY_PAUSE: Duration = SURVEY_INTERVAL;
/// How long a side may be unreachable or unavailable.
const OUTAGE_LIMIT: Duration = Duration::from_mins(2);
/// Limits the reconnects between two complete scans. A key that breaks the connection would cause any number.
const MAX_RECONNECTS: u32 = 20;
/// Limits the scans that may start without a complete comparison. The writers may be what interrupts them.
const MAX_SCANS: u32 = 10;
/// Limits the warnings about keys that can't be copied. The outcome lists more.
const MAX_WARNINGS: usize = 10;

/// A scan starts with the target, so that its extra keys are deleted before their memory is needed.
const BOTH: &[Role] = &[Role::Target, Role::Source];
const PROMPT: &str = "To switch over, stop the writers, and then press Enter.";

/// Ends the migration, because the next scan would delete the lost keys in the target too.
#[derive(Debug, thiserror::Error)]
#[error("{0}, so the target may have the only copy of some keys. To discard those, repeat with --replace")]
struct LostKeys(&'static str);

/// The scan that runs alongside the copying of changes.
enum Task {
    Idle,
    Copy(Scan),
    Compare(Scan),
}

/// The results of a scan that compares, kept up to date: a key is compared again after each change on either side.
#[derive(Default)]
struct Comparison {
    outcome: MigrationOutcome,
    differences: Faults,
    /// Taken from the target's changes, and kept until it is compared.
    batch: Option<Batch>,
    /// The scan has ended, and no change may have been missed since it began.
    is_complete: bool,
}

/// The state of both sides that no invalidation reports.
struct Survey {
    at: Instant,
    /// The databases that have had keys on either side. A changed key is looked up in each of them.
    databases: BTreeSet<u32>,
    source: Continuity,
    target_evictions: u64,
    /// The target's evictions since the start. Its counter begins again when the target restarts.
    evicted: u64,
}

/// How the scans are getting on.
struct Copying {
    /// The databases that need a scan which starts after now.
    unscanned: BTreeSet<u32>,
    /// The time from which the rate limit allows the next page.
    next_page: Instant,
    /// How long the last page has taken.
    page_time: Duration,
    /// Changes wait until then, or a large key that changes all the time would be copied again for each page.
    next_changes: Instant,
    has_completed: bool,
    reconnects: u32,
    /// The scans since the last complete comparison.
    scans: u32,
    failures: Faults,
    warned: BTreeSet<Location>,
}

pub(super) struct Migration<'a> {
    pair: Pair<'a>,
    survey: Survey,
    /// Kept until it is copied, so that a failed step loses no change.
    batch: Option<Batch>,
    task: Task,
    copying: Copying,
    switchover: Option<Switchover>,
    comparison: Comparison,
    progress: Progress,
}

impl<'a> Migration<'a> {
    pub(super) async fn start(plan: &'a Plan) -> Result<Self> {
        let mut pair = Pair::open(plan).await?;
        if !plan.may_replace
            && let Some(key) = scan::any_key(&mut pair, Role::Target).await?
        {
            bail!(
                "the target is not empty: it has {key}. Add --replace to overwrite and delete its keys, or limit the \
                 migration with --database or --prefix"
            );
        }
        let is_everything = plan.scope.prefix.is_empty() && plan.scope.only.is_none();
        ensure!(
            is_everything && !plan.may_replace || scan::any_key(&mut pair, Role::Source).await?.is_some(),
            "the source has no key to migrate: check its address and database. --prefix is no pattern, so it needs no *"
        );
        let now = Instant::now();
        let mut survey = Survey {
            at: now,
            source: pair.source.continuity().await?,
            target_evictions: pair.target.evictions().await?,
            databases: pair.source.sizes().await?.into_keys().collect(),
            evicted: 0,
        };
        survey.databases.extend(pair.sizes(Role::Target).await?.into_keys());
        let task = Task::Copy(Scan::start(&mut pair, BOTH, Some(&survey.databases)).await?);
        let copying = Copying {
            unscanned: BTreeSet::new(),
            next_page: now,
            page_time: Duration::ZERO,
            next_changes: now,
            has_completed: false,
            reconnects: 0,
            scans: 0,
            failures: Faults::default(),
            warned: BTreeSet::new(),
        };
        let comparison = Comparison::default();
        let progress = Progress::new();
        Ok(Self { pair, survey, batch: None, task, copying, switchover: None, comparison, progress })
    }

    pub(super) async fn run(mut self) -> Result<MigrationOutcome> {
        let mut confirmations = self.pair.plan.follows.then(Confirmations::listen);
        let mut has_asked = false;
        let mut shown_prompt = None;
        let mut failing_since = None;
        loop {
            if self.switchover.is_none() {
                confirmations.as_mut().map(Confirmations::poll).transpose()?;
                let prompt = self.prompt();
                if let Some(prompt) = prompt.as_ref().filter(|_| prompt != shown_prompt) {
                    if let Some(confirmations) = &mut confirmations {
                        if !has_asked {
                            confirmations.forget_typed();
                        }
                        self.progress.say(prompt);
                    }
                    has_asked = true;
                }
                shown_prompt = prompt;
                if has_asked && confirmations.as_mut().is_none_or(Confirmations::take) {
                    self.begin_pause();
                }
            }
            match self.step().await {
                Ok(Verdict::Wait) => failing_since = None,
                Ok(Verdict::Finish) => break,
                Ok(Verdict::Abandon(why)) => {
                    let Some(confirmations) = &mut confirmations else { bail!(why) };
                    confirmations.forget_typed();
                    self.progress.say(&format!("Not finished: {why}. {PROMPT}"));
                    self.switchover = None;
                }
                Err(error) => self.recover(error, *failing_since.get_or_insert_with(Instant::now)).await?,
            }
            let status = self.status();
            self.progress.show(&status);
        }
        let Comparison { mut outcome, differences, .. } = self.comparison;
        outcome.list(&differences, &self.copying.failures);
        outcome.evicted_by_target = self.survey.evicted;
        Ok(outcome)
    }

    /// Says why a comparison from before the pause doesn't count.
    fn blind_spot(&self) -> Option<String> {
        let interrupted = (self.copying.scans > MAX_SCANS).then(|| "invalidations are lost again and again".to_owned());
        self.pair.source.blind_spot().or_else(|| self.pair.target.blind_spot()).or(interrupted)
    }

    /// Returns `None` until the pause can be as short as the servers allow.
    fn prompt(&self) -> Option<String> {
        match self.blind_spot() {
            Some(why) => self
                .copying
                .has_completed
                .then(|| format!("The copy is complete, but the pause will compare all keys, because {why}. {PROMPT}")),
            None => self.comparison.is_complete.then(|| format!("The copy is complete and compared. {PROMPT}")),
        }
    }

    fn begin_pause(&mut self) {
        let overflow = (self.comparison.differences.unlisted > 0).then(|| "too many keys have differed".to_owned());
        if let Some(why) = self.blind_spot().or(overflow) {
            self.void_comparison(&why);
        }
        let now = Instant::now();
        let switchover = self.switchover.insert(Switchover::new(now));
        if self.comparison.is_complete {
            switchover.note_compared(now);
        }
        self.comparison.outcome.compared_in_pause = 0;
        // The user may have removed the cause of a failure.
        for (location, _) in self.copying.failures.listed() {
            self.pair.source.changes().add(&location.key, now);
        }
    }

    /// After an error, the step can be repeated.
    async fn step(&mut self) -> Result<Verdict> {
        if self.survey.at.elapsed() >= SURVEY_INTERVAL {
            self.survey().await?;
        }
        let began = Instant::now();
        let changes_wait = self.is_paced() && began < self.copying.next_changes;
        if !changes_wait {
            self.copy_changes().await?;
            self.compare_changes().await?;
            let usual = self.copying.page_time * (CHANGES_PER_STEP / KEYS_PER_PAGE) as u32;
            self.copying.next_changes = Instant::now() + began.elapsed().saturating_sub(usual) * SCAN_SHARE;
        }
        self.choose_task().await?;
        let page_waits = self.is_paced() && Instant::now() < self.copying.next_page;
        if !matches!(self.task, Task::Idle) && !page_waits {
            self.scan_page().await?;
        } else if self.backlog() < CHANGES_PER_STEP || changes_wait {
            sleep(IDLE_PAUSE).await;
        }
        match self.verdict() {
            Verdict::Finish => self.check_again().await,
            verdict => Ok(verdict),
        }
    }

    /// Whether a scan runs under the rate limit.
    fn is_paced(&self) -> bool {
        matches!((&self.task, &self.switchover), (Task::Copy(_), _) | (Task::Compare(_), None))
    }

    /// Also proves that each connection is alive, and has delivered its earlier invalidations.
    async fn survey(&mut self) -> Result<()> {
        self.pair.source.check_access(&self.pair.plan.scope).await?;
        self.pair.target.check_access(&self.pair.plan.scope).await?;
        for database in self.pair.source.sizes().await?.into_keys() {
            if self.survey.databases.insert(database) {
                self.require_scan([database], "the source uses another database");
            }
        }
        for database in self.pair.sizes(Role::Target).await?.into_keys() {
            if self.survey.databases.insert(database) {
                self.void_comparison("the target uses another database");
            }
        }
        self.pair.source.notice_swaps().await?;
        self.pair.target.notice_swaps().await?;
        self.notice_lost_changes().await?;
        let evictions = self.pair.target.evictions().await?;
        let evicted = evictions.saturating_sub(mem::replace(&mut self.survey.target_evictions, evictions));
        if evicted > 0 && self.survey.evicted == 0 {
            self.progress.say("warning: the target evicts keys, so the comparison will fail: give it more memory");
        }
        self.survey.evicted += evicted;
        self.survey.at = Instant::now();
        Ok(())
    }

    async fn notice_lost_changes(&mut self) -> Result<()> {
        if mem::take(&mut self.pair.source.changes().is_incomplete) {
            self.require_visible_losses()?;
            let why = "the source was flushed or swapped, or lost invalidations";
            self.require_scan(self.survey.databases.clone(), why);
        }
        if mem::take(&mut self.pair.target.changes().is_incomplete) {
            self.void_comparison("the target was flushed or swapped, or lost invalidations");
        }
        let before = &self.survey.source;
        let now = self.pair.source.continuity().await?;
        let is_same = now.run_ids == before.run_ids && now.promotions.is_subset(&before.promotions);
        ensure!(is_same, LostKeys("the source has restarted or failed over, or has other primaries"));
        ensure!(now.lost_partitions <= before.lost_partitions, LostKeys("the source has lost data"));
        Ok(())
    }

    /// Fails if a rescan could copy a loss. A cache's count of lost partitions may not rise if a node crashes twice.
    fn require_visible_losses(&self) -> Result<()> {
        ensure!(!self.survey.source.run_ids.is_empty(), LostKeys("without `+info`, the source may hide a loss"));
        ensure!(self.survey.source.lost_partitions == 0, LostKeys("the source may have lost data again"));
        Ok(())
    }

    /// A running scan that copies goes on first, so that frequent invalidations can't starve its last keys.
    fn require_scan(&mut self, databases: impl IntoIterator<Item = u32>, why: &str) {
        self.copying.unscanned.extend(databases);
        self.void_comparison(why);
    }

    fn void_comparison(&mut self, why: &str) {
        if self.has_comparison() {
            let advice = if self.switchover.is_none() { ". Let the writers run until the next prompt" } else { "" };
            self.progress.say(&format!("All keys are compared again, because {why}{advice}."));
        }
        self.comparison = Comparison::default();
        if let Task::Compare(_) = self.task {
            self.task = Task::Idle;
        }
        if let Some(switchover) = &mut self.switchover {
            switchover.interrupt(Instant::now());
        }
    }

    fn has_comparison(&self) -> bool {
        self.comparison.is_complete || matches!(self.task, Task::Compare(_))
    }

    async fn copy_changes(&mut self) -> Result<()> {
        if self.batch.is_none() {
            self.batch = self.pair.source.changes().take(CHANGES_PER_STEP);
        }
        let Some(Batch { keys, newest, .. }) = &self.batch else { return Ok(()) };
        let all_keys = keys.clone();
        let reported = *newest;
        // A repair tells a write from an expiry, which also invalidates its key.
        let action = if self.switchover.is_some() { Action::Repair } else { Action::Overwrite };
        for database in self.survey.databases.clone() {
            let keys = all_keys.iter().filter(|key| self.pair.plan.scope.contains(database, key));
            let changed = self.copy(database, keys.cloned().collect(), action).await?;
            if let (Some(switchover), Some(location)) = (&mut self.switchover, changed) {
                switchover.note_write(reported, location);
            }
        }
        self.batch = None;
        if self.has_comparison() {
            // The target doesn't report these writes, and may have stored something else.
            let now = Instant::now();
            for key in &all_keys {
                self.pair.target.changes().add(key, now);
            }
        }
        Ok(())
    }

    async fn compare_changes(&mut self) -> Result<()> {
        if self.has_comparison() && self.comparison.batch.is_none() {
            // More than a step copies, because the target's keys also expire.
            self.comparison.batch = self.pair.target.changes().take(2 * CHANGES_PER_STEP);
        }
        let Some(Batch { keys, .. }) = &self.comparison.batch else { return Ok(()) };
        let all_keys: Vec<_> = keys.iter().filter(|key| !self.is_compared_later(key)).cloned().collect();
        for database in self.survey.databases.clone() {
            let keys = all_keys.iter().filter(|key| self.pair.plan.scope.contains(database, key));
            self.compare(database, keys.cloned().collect()).await?;
        }
        self.comparison.batch = None;
        Ok(())
    }

    /// Whether the key waits to be copied, and so to be compared. In the pause, the migration could end before that.
    fn is_compared_later(&self, key: &[u8]) -> bool {
        self.switchover.is_none() && self.pair.source.changes().contains(key)
    }

    /// Returns one of the keys that were written or deleted.
    async fn copy(&mut self, database: u32, keys: Vec<Vec<u8>>, action: Action) -> Result<Option<Location>> {
        let outcomes = self.pair.visit(database, &keys, action).await?;
        let mut changed = None;
        for (key, outcome) in keys.into_iter().zip(outcomes) {
            let location = Location { database, key };
            let KeyOutcome::Failed(fault) = outcome else {
                if outcome == KeyOutcome::Changed {
                    changed = Some(location.clone());
                }
                self.copying.failures.set(location, None);
                continue;
            };
            // A key that changes while it is read is unreadable only for a moment.
            let is_news = fault != Fault::Unreadable && self.copying.warned.len() < MAX_WARNINGS;
            if is_news && self.copying.warned.insert(location.clone()) {
                self.progress.say(&format!("warning: cannot copy {location}: {fault}"));
            }
            self.copying.failures.set(location, Some(fault));
        }
        Ok(changed)
    }

    async fn choose_task(&mut self) -> Result<()> {
        if !matches!(self.task, Task::Idle) {
            return Ok(());
        }
        if !self.copying.unscanned.is_empty() {
            self.task = Task::Copy(Scan::start(&mut self.pair, BOTH, Some(&self.copying.unscanned)).await?);
            self.copying.unscanned.clear();
            // The scan counts them again.
            self.copying.failures.unlisted = 0;
            self.copying.scans += 1;
        } else if !self.comparison.is_complete && (self.switchover.is_some() || self.blind_spot().is_none()) {
            // The scan sees all earlier changes.
            *self.pair.target.changes() = Changes::default();
            self.task = Task::Compare(Scan::start(&mut self.pair, BOTH, Some(&self.survey.databases)).await?);
            self.copying.scans += 1;
        }
        Ok(())
    }

    async fn scan_page(&mut self) -> Result<()> {
        let (Task::Copy(scan) | Task::Compare(scan)) = &self.task else { return Ok(()) };
        let began = Instant::now();
        let Some(mut page) = scan.page(&mut self.pair).await? else {
            if let Task::Compare(_) = self.task {
                self.complete_comparison();
            }
            self.copying.has_completed = true;
            self.copying.reconnects = 0;
            self.task = Task::Idle;
            return Ok(());
        };
        if page.role == Role::Target {
            page.keys = self.pair.missing_in_source(page.database, page.keys).await?;
        }
        if let Task::Copy(_) = self.task {
            self.copy(page.database, page.keys.clone(), Action::Repair).await?;
        } else {
            self.comparison.outcome.compared += self.compare(page.database, page.keys.clone()).await?;
            self.comparison.outcome.skipped += page.skipped as u64;
        }
        self.copying.page_time = began.elapsed();
        self.copying.next_page = began + Duration::from_secs(1) * page.scanned as u32 / self.pair.plan.rate;
        if let Task::Copy(scan) | Task::Compare(scan) = &mut self.task {
            scan.advance(&page);
        }
        Ok(())
    }

    fn complete_comparison(&mut self) {
        self.comparison.is_complete = true;
        self.copying.scans = 0;
        let differences = &self.comparison.differences;
        if let Some(switchover) = &mut self.switchover {
            switchover.note_compared(Instant::now());
        } else if let Some((location, fault)) = differences.listed().next() {
            let count = differences.count();
            self.progress.say(&format!("warning: {count} keys differ at the moment, such as {location}: {fault}"));
        }
    }

    /// Returns how many of the keys exist.
    async fn compare(&mut self, database: u32, keys: Vec<Vec<u8>>) -> Result<u64> {
        let outcomes = self.pair.visit(database, &keys, Action::Compare).await?;
        let existing = outcomes.iter().filter(|outcome| **outcome != KeyOutcome::Absent).count() as u64;
        self.comparison.outcome.compared_in_pause += existing;
        for (key, outcome) in keys.into_iter().zip(outcomes) {
            let fault = if let KeyOutcome::Failed(fault) = outcome { Some(fault) } else { None };
            let fault = fault.filter(|_| !self.is_compared_later(&key));
            self.comparison.differences.set(Location { database, key }, fault);
        }
        Ok(existing)
    }

    fn oldest_uncopied(&self) -> Option<Instant> {
        self.batch.as_ref().map(|batch| batch.oldest).or_else(|| self.pair.source.changes().oldest())
    }

    fn oldest_uncompared(&self) -> Option<Instant> {
        let queued = || self.pair.target.changes().oldest().filter(|_| self.has_comparison());
        self.comparison.batch.as_ref().map(|batch| batch.oldest).or_else(queued)
    }

    fn oldest_change(&self) -> Option<Instant> {
        self.oldest_uncopied().into_iter().chain(self.oldest_uncompared()).min()
    }

    /// Counts the keys that wait to be copied or compared.
    fn backlog(&self) -> usize {
        let uncompared = if self.has_comparison() { self.pair.target.changes().count() } else { 0 };
        self.pair.source.changes().count() + uncompared
    }

    fn verdict(&self) -> Verdict {
        let copied_until = self.oldest_change().unwrap_or_else(Instant::now);
        self.switchover.as_ref().map_or(Verdict::Wait, |switchover| switchover.verdict(copied_until))
    }

    /// Compares the differing keys once more, because their changes may have been on the way. Then makes sure that
    /// nothing has happened on either side meanwhile.
    async fn check_again(&mut self) -> Result<Verdict> {
        for role in [Role::Source, Role::Target] {
            if let Some(slot) = self.pair.side(role).moving_slot().await? {
                return Ok(Verdict::Abandon(format!(
                    "the slot {slot} of {role} is being moved, so some keys can't be compared: let the resharding end, \
                     or complete it with `redis-cli --cluster fix`"
                )));
            }
        }
        for (database, keys) in self.comparison.differences.keys() {
            self.compare(database, keys).await?;
        }
        self.survey().await?;
        while self.oldest_uncopied().is_some_and(|reported| reported <= self.survey.at) {
            self.copy_changes().await?;
        }
        let copied = Instant::now();
        while self.oldest_uncompared().is_some_and(|reported| reported <= copied) {
            self.compare_changes().await?;
        }
        // A queue that overflows also drops the keys from before the survey.
        self.notice_lost_changes().await?;
        Ok(self.verdict())
    }

    /// Waits for an unavailable side, or reconnects. Fails when a limit is reached.
    async fn recover(&mut self, mut error: anyhow::Error, since: Instant) -> Result<()> {
        ensure!(!error.is::<LostKeys>(), error);
        let must_reconnect = error.downcast_ref::<Unavailable>().is_none();
        if must_reconnect {
            self.copying.reconnects += 1;
            if self.copying.reconnects > MAX_RECONNECTS {
                return Err(error.context(format!("no scan was completed in {MAX_RECONNECTS} attempts")));
            }
            self.progress.say(&format!("warning: {}; reconnecting", error_line(&error)));
            self.require_visible_losses()?;
            // Invalidations are lost, a side may have restarted, and cursors belong to the former nodes.
            self.require_scan(self.survey.databases.clone(), "changes are missed during a reconnect");
            self.task = Task::Idle;
            self.batch = None;
        }
        self.pair = loop {
            if since.elapsed() > OUTAGE_LIMIT {
                return Err(error.context(format!("no progress for {} s", OUTAGE_LIMIT.as_secs())));
            }
            self.progress.show(&Status { activity: "waiting for a server", scanned: None, lag: None, failed: 0 });
            sleep(RETRY_PAUSE).await;
            if !must_reconnect {
                return Ok(());
            }
            match Pair::open(self.pair.plan).await {
                Ok(pair) => break pair,
                Err(next) => error = next,
            }
        };
        Ok(())
    }

    fn status(&self) -> Status {
        let (activity, scan) = match &self.task {
            Task::Copy(scan) if self.copying.has_completed => ("scanning again", Some(scan)),
            Task::Copy(scan) => ("copying", Some(scan)),
            Task::Compare(scan) => ("comparing", Some(scan)),
            Task::Idle if !self.copying.unscanned.is_empty() => ("scanning again", None),
            Task::Idle if self.switchover.is_some() => ("waiting for the last writes", None),
            Task::Idle => ("following", None),
        };
        let age = self.oldest_change().map_or_default(|reported| reported.elapsed());
        let keys = self.backlog() + self.batch.as_ref().map_or(0, |batch| batch.keys.len());
        // While keys may have been missed, the age of the known changes says too little.
        let knows_lag = self.pair.plan.follows && activity != "scanning again";
        Status {
            activity,
            scanned: scan.map(|scan| (scan.scanned, scan.total)),
            lag: knows_lag.then_some((age, keys)),
            failed: self.copying.failures.count(),
        }
    }
}
