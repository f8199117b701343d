//! The options of `SET`, `GETEX` and `FILL`, such as `NX PX 500`.

use std::mem::discriminant;

use crate::{
    commands::{
        Args,
        call::{CommandCall, StoredValue},
        errors,
    },
    entries::{MAX_TAG_BYTES, MAX_TAGS, Tags},
    resp::{Reply, integer},
};

/// The command that is parsed. Each takes some of the options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionsOf {
    Set,
    MSetEx,
    GetEx,
    Fill,
}

/// The precondition of a conditional `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition<'a> {
    /// NX
    Absent,
    /// XX
    Present,
    /// IFEQ
    Equal(&'a [u8]),
    /// IFNE. A key that doesn't exist differs from every value.
    Different(&'a [u8]),
}

impl Condition<'_> {
    /// Evaluates the condition. Fails with `WRONGTYPE` if it compares a value that is not a string.
    pub(super) fn holds(self, found: Option<&StoredValue>) -> Result<bool, Reply> {
        let is_equal =
            |value: &[u8]| Ok::<_, Reply>(found.map(StoredValue::string).transpose()?.is_some_and(|own| own == value));
        Ok(match self {
            Self::Absent => found.is_none(),
            Self::Present => found.is_some(),
            Self::Equal(value) => is_equal(value)?,
            Self::Different(value) => !is_equal(value)?,
        })
    }
}

/// The argument of `EX`, `PX`, `EXAT` or `PXAT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpireTime<'a> {
    pub(super) amount: &'a [u8],
    pub(super) form: TimeForm,
}

/// How a command writes a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeForm {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl TimeForm {
    /// `name` is in upper case.
    pub(super) fn of_option(name: &[u8]) -> Option<Self> {
        match name {
            b"EX" => Some(Self::Seconds),
            b"PX" => Some(Self::Milliseconds),
            b"EXAT" => Some(Self::UnixSeconds),
            b"PXAT" => Some(Self::UnixMilliseconds),
            _ => None,
        }
    }

    /// Converts to Unix time in milliseconds. An overflow is an error.
    pub(crate) fn to_unix(self, amount: i64, call: &CommandCall<'_, '_>) -> Result<i64, Reply> {
        let unix = match self {
            Self::Seconds => amount.checked_mul(1000).and_then(|ms| ms.checked_add(call.unix_now())),
            Self::Milliseconds => amount.checked_add(call.unix_now()),
            Self::UnixSeconds => amount.checked_mul(1000),
            Self::UnixMilliseconds => Some(amount),
        };
        unix.ok_or_else(|| errors::invalid_expire_time(call.name))
    }
}

/// The option that determines the key's TTL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Expiry<'a> {
    /// No option: `SET` removes the deadline, `GETEX` keeps it.
    #[default]
    Unspecified,
    /// KEEPTTL
    Keep,
    /// PERSIST
    Persist,
    /// EX, PX, EXAT or PXAT
    At(ExpireTime<'a>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options<'a> {
    pub(super) condition: Option<Condition<'a>>,
    pub(crate) get: bool,
    /// ABSENT
    pub(crate) absent: bool,
    pub(crate) expiry: Expiry<'a>,
    /// TAGS, which takes all arguments after it.
    pub(crate) tags: Tags,
}

impl<'a> Options<'a> {
    /// Parses the arguments after key and value. As in Redis, an option may be repeated, and the last occurrence wins.
    pub(crate) fn parse(mut args: &'a Args<'a>, taker: OptionsOf) -> Result<Self, Reply> {
        let mut options = Self::default();
        while let Some(arg) = args.split_off_first() {
            let name = arg.to_ascii_uppercase();
            match (&name[..], taker) {
                (b"NX", OptionsOf::Set | OptionsOf::MSetEx) => options.only_if(Condition::Absent)?,
                (b"XX", OptionsOf::Set | OptionsOf::MSetEx) => options.only_if(Condition::Present)?,
                (b"IFEQ" | b"IFNE", OptionsOf::Set) => {
                    let value = args.split_off_first().ok_or_else(errors::syntax)?;
                    options.only_if(if name == b"IFEQ" {
                        Condition::Equal(value)
                    } else {
                        Condition::Different(value)
                    })?;
                }
                (b"GET", OptionsOf::Set) => options.get = true,
                (b"ABSENT", OptionsOf::Fill) => options.absent = true,
                (b"KEEPTTL", OptionsOf::Set | OptionsOf::MSetEx) => options.expire(Expiry::Keep)?,
                (b"PERSIST", OptionsOf::GetEx) => options.expire(Expiry::Persist)?,
                (b"TAGS", OptionsOf::Set | OptionsOf::Fill) => {
                    options.tags = checked_tags(std::mem::take(&mut args))?;
                }
                _ => {
                    let form = TimeForm::of_option(&name).ok_or_else(errors::syntax)?;
                    let amount = args.split_off_first().ok_or_else(errors::syntax)?;
                    options.expire(Expiry::At(ExpireTime { amount, form }))?;
                }
            }
        }
        Ok(options)
    }

    fn only_if(&mut self, condition: Condition<'a>) -> Result<(), Reply> {
        if self.condition.is_some_and(|other| discriminant(&other) != discriminant(&condition)) {
            return Err(errors::syntax());
        }
        self.condition = Some(condition);
        Ok(())
    }

    fn expire(&mut self, expiry: Expiry<'a>) -> Result<(), Reply> {
        let compatible = match (&self.expiry, &expiry) {
            (Expiry::Unspecified, _) => true,
            (Expiry::At(old), Expiry::At(new)) => old.form == new.form,
            (old, new) => old == new,
        };
        if !compatible {
            return Err(errors::syntax());
        }
        self.expiry = expiry;
        Ok(())
    }
}

fn checked_tags(tags: &Args<'_>) -> Result<Tags, Reply> {
    if tags.is_empty() {
        return Err(errors::syntax());
    }
    if tags.len() > MAX_TAGS || tags.iter().any(|tag| tag.len() > MAX_TAG_BYTES) {
        return Err(Reply::error(format!("ERR a key can have at most {MAX_TAGS} tags of {MAX_TAG_BYTES} bytes")));
    }
    Ok(Tags::new(tags))
}

impl ExpireTime<'_> {
    /// Converts to Unix time in milliseconds. Zero, negative and overflowing times are errors.
    pub(crate) fn to_unix(&self, call: &CommandCall<'_, '_>) -> Result<i64, Reply> {
        let amount = integer::parse(self.amount).ok_or_else(errors::not_an_integer)?;
        if amount <= 0 {
            return Err(errors::invalid_expire_time(call.name));
        }
        self.form.to_unix(amount, call)
    }
}
