//! `ZUNION`, `ZINTER` and `ZDIFF`: combine several sorted sets, and aggregate their scores. The members of a plain set
//! have the score 1.

use std::collections::BTreeMap;

use super::{elements::bulk, numbers::parse_double, sets::Combination, sorted_sets::member};
use crate::{
    commands::{
        call::{CommandCall, CommandResult},
        errors,
    },
    entries::collection::{CollectionView, Edit, Element, Kind, pack},
    resp::{Reply, integer},
};

type Scores<'s> = BTreeMap<&'s [u8], f64>;

/// One of the sets.
struct Source<'s> {
    members: Option<CollectionView<'s>>,
    weight: f64,
}

impl<'s> Source<'s> {
    fn score(&self, member: &Element<'_>) -> f64 {
        // A member of a plain set has no rank.
        number_or_zero(self.weight * if member.rank.is_some() { member.score() } else { 1.0 })
    }

    fn find(&self, name: &[u8]) -> Option<f64> {
        self.members?.get(name).map(|member| self.score(&member))
    }

    fn scores(&self) -> impl Iterator<Item = (&'s [u8], f64)> {
        let members = self.members.into_iter().flat_map(CollectionView::elements);
        members.map(|member| (member.name, self.score(&member)))
    }

    fn len(&self) -> usize {
        self.members.map_or(0, CollectionView::len)
    }
}

/// How the result is used, which also determines the accepted options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResultUse {
    Reply,
    Store,
    Count,
}

/// How the scores of a member that is in several sets are combined.
#[derive(Clone, Copy, Default)]
enum Aggregate {
    #[default]
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            Self::Sum => number_or_zero(a + b),
            Self::Min => a.min(b),
            Self::Max => a.max(b),
        }
    }
}

/// As in Redis, infinity minus infinity is 0 here.
fn number_or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

struct Options {
    /// One for each set.
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The `LIMIT` of `ZINTERCARD`. `None`: unlimited.
    limit: Option<usize>,
}

impl Options {
    fn parse(mut args: &[&[u8]], keys: usize, how: Combination, purpose: ResultUse) -> Result<Self, Reply> {
        let mut options =
            Self { weights: vec![1.0; keys], aggregate: Aggregate::default(), with_scores: false, limit: None };
        let has_weights = how != Combination::Difference && purpose != ResultUse::Count;
        while let [name, after @ ..] = args {
            args = match &name.to_ascii_lowercase()[..] {
                b"weights" if has_weights && after.len() >= keys => {
                    let (weights, after) = after.split_at(keys);
                    for (weight, text) in options.weights.iter_mut().zip(weights) {
                        *weight = parse_double(text).map_err(|_| Reply::error("ERR weight value is not a float"))?;
                    }
                    after
                }
                b"aggregate" if has_weights => {
                    let (name, after) = after.split_first().ok_or_else(errors::syntax)?;
                    options.aggregate = match &name.to_ascii_lowercase()[..] {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        _ => return Err(errors::syntax()),
                    };
                    after
                }
                b"withscores" if purpose == ResultUse::Reply => {
                    options.with_scores = true;
                    after
                }
                b"limit" if purpose == ResultUse::Count => {
                    let (limit, after) = after.split_first().ok_or_else(errors::syntax)?;
                    let limit = integer::parse(limit).and_then(|limit| usize::try_from(limit).ok());
                    let limit = limit.ok_or_else(|| Reply::error("ERR LIMIT can't be negative"))?;
                    options.limit = Some(limit).filter(|limit| *limit > 0);
                    after
                }
                _ => return Err(errors::syntax()),
            };
        }
        Ok(options)
    }
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn zintercard(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (scores, options) = combined(call, &call.args[1..], Combination::Intersection, ResultUse::Count)?;
    Ok(Reply::Integer(options.limit.unwrap_or(usize::MAX).min(scores.len()) as i64))
}

/// `ZUNION`, `ZINTER` and `ZDIFF`: `numkeys key [key ...] [WITHSCORES]`. The first two also take
/// `[WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX]`.
pub(crate) fn reply(call: &mut CommandCall<'_, '_>, how: Combination) -> CommandResult {
    let (scores, options) = combined(call, &call.args[1..], how, ResultUse::Reply)?;
    let mut members: Vec<(&[u8], f64)> = scores.into_iter().collect();
    // The sort is stable, so members with the same score stay ordered by name.
    members.sort_by_key(|(_, score)| Element::rank_of(*score));
    Ok(if options.with_scores {
        Reply::Pairs(members.iter().map(|(name, score)| (bulk(name), Reply::Double(*score))).collect())
    } else {
        Reply::Array(members.iter().map(|(name, _)| bulk(name)).collect())
    })
}

/// `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`: `destination numkeys key [key ...]`. The first two also take
/// `[WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX]`.
pub(crate) fn store(call: &mut CommandCall<'_, '_>, how: Combination) -> CommandResult {
    let key = call.arg(1);
    let (scores, _) = combined(call, &call.args[2..], how, ResultUse::Store)?;
    let count = scores.len();
    let edits = pack(scores.iter().map(|(name, score)| Edit::Put(member(name, *score))));
    call.store_elements(key, Kind::SortedSet, count, edits)
}

/// `args` begins with the number of keys.
fn combined<'s, 'a>(
    call: &'s mut CommandCall<'a, '_>,
    args: &[&'a [u8]],
    how: Combination,
    purpose: ResultUse,
) -> Result<(Scores<'s>, Options), Reply> {
    let (count, args) = args.split_first().ok_or_else(errors::syntax)?;
    let count = integer::parse(count).ok_or_else(errors::not_an_integer)?;
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    let too_few = || Reply::error(format!("ERR at least 1 input key is needed for '{}' command", call.name));
    let (keys, options) = args.split_at_checked(count.ok_or_else(too_few)?).ok_or_else(errors::syntax)?;
    let sets = call.read_collections(keys, &[Kind::SortedSet, Kind::Set])?;
    how.check_sizes(&sets)?;
    let options = Options::parse(options, keys.len(), how, purpose)?;
    let source = |(members, weight): (_, &f64)| Source { members, weight: *weight };
    let sources: Vec<Source<'s>> = sets.into_iter().zip(&options.weights).map(source).collect();
    let aggregate = |a, b| options.aggregate.of(a, b);
    let scores = match how {
        Combination::Union => {
            let mut scores = Scores::new();
            for (name, score) in sources.iter().flat_map(Source::scores) {
                scores.entry(name).and_modify(|old| *old = aggregate(*old, score)).or_insert(score);
            }
            scores
        }
        Combination::Intersection => {
            let smallest = sources.iter().min_by_key(|source| source.len());
            let in_all = |name| {
                let found: Option<Vec<f64>> = sources.iter().map(|source| source.find(name)).collect();
                found?.into_iter().reduce(aggregate)
            };
            let names = smallest.into_iter().flat_map(Source::scores).map(|(name, _)| name);
            names.filter_map(|name| Some((name, in_all(name)?))).collect()
        }
        Combination::Difference => {
            let (first, others) = sources.split_first().ok_or_else(errors::syntax)?;
            first.scores().filter(|(name, _)| others.iter().all(|other| other.find(name).is_none())).collect()
        }
    };
    Ok((scores, options))
}
