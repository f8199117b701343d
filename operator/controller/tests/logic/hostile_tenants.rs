//! Plans and reports with mutated replies and specs, both of which a tenant writes (rule O37, one object).

use std::{collections::BTreeMap, panic::catch_unwind};

use mizuya_operator::{
    crd::Autoscaling,
    logic::{
        observed::Observed,
        plan::plan,
        preview::preview,
        report::{ApplyOutcome, report},
    },
};
use mizuya_wire::admin::StatusReply;
use prost::{
    Message,
    bytes::Bytes,
    encoding::{decode_varint, encode_varint},
};
use serde_json::{Value, json};

use crate::world::{Dice, World};

const SEEDS: u64 = 1000;
/// A status must fit into etcd with its spec.
const MAX_STATUS_BYTES: usize = 256 << 10;
const NUMBERS: [u64; 9] = [0, 1, 2, 7, 300, 1 << 31, u32::MAX as u64, 1 << 63, u64::MAX];

/// Changes, drops and repeats about one in `rarity` fields. Returns `None` if the bytes are no message.
fn mutated_message(mut bytes: &[u8], rarity: u64, dice: &mut Dice) -> Option<Vec<u8>> {
    let mut all = Vec::new();
    while !bytes.is_empty() {
        let key = decode_varint(&mut bytes).ok()?;
        let mut field = Vec::new();
        encode_varint(key, &mut field);
        match key & 7 {
            0 => {
                let number = decode_varint(&mut bytes).ok()?;
                encode_varint(if dice.roll(rarity) == 0 { pick(&NUMBERS, dice) } else { number }, &mut field);
            }
            1 => field.extend(bytes.split_off(..8)?),
            2 => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                let inner = bytes.split_off(..length)?;
                let is_text = inner.iter().all(|byte| !byte.is_ascii_control());
                let inner = mutated_message(inner, rarity, dice).filter(|_| !is_text).unwrap_or_else(|| inner.to_vec());
                encode_varint(inner.len() as u64, &mut field);
                field.extend(inner);
            }
            _ => return None,
        }
        all.extend(field.repeat(if dice.roll(4 * rarity) == 0 { pick(&[0, 2, 5], dice) } else { 1 }));
    }
    Some(all)
}

/// Replaces about one in 20 numbers and flags.
fn mutate_spec(value: &mut Value, dice: &mut Dice) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|field| mutate_spec(field, dice)),
        Value::Number(_) if dice.roll(20) == 0 => *value = json!(pick(&[0, 1, 2, 5, 256], dice)),
        Value::Bool(flag) if dice.roll(20) == 0 => *flag = !*flag,
        _ => {}
    }
}

fn pick<T: Copy>(choices: &[T], dice: &mut Dice) -> T {
    choices[dice.roll(choices.len() as u64) as usize]
}

/// Observations of a full cache at rest, and at each step of a scale-down, a roll and autoscaling.
fn observations() -> Vec<Observed> {
    let mut world = World::filled(4, "128Mi", 100);
    world.nodes.miss_ratio = Some(|nodes| 0.2 + 0.1 / f64::from(nodes));
    let changes: [fn(&mut World); 3] = [
        |world| world.edit(|spec| spec.replicas = 3),
        |world| world.kubernetes.restart(),
        |world| world.edit(|spec| spec.autoscaling = Some(Autoscaling { min_replicas: 3, max_replicas: 10 })),
    ];
    let mut all = vec![world.observe()];
    for change in changes {
        change(&mut world);
        for _ in 0..20 {
            world.run(1);
            all.push(world.observe());
        }
    }
    all
}

fn mutated(observations: &[Observed], seed: u64) -> Observed {
    let dice = &mut Dice::new(seed);
    let mut observed = observations[dice.roll(observations.len() as u64) as usize].clone();
    let rarity = pick(&[2, 10, 50], dice);
    let mutate = |(ordinal, reply): (u32, &StatusReply)| {
        // The fingerprints are random, and would change how often the dice roll.
        let StatusReply { credentials, secrets, .. } = reply.clone();
        let seeded = StatusReply { credentials: Bytes::new(), secrets: Bytes::new(), ..reply.clone() };
        let bytes = mutated_message(&seeded.encode_to_vec(), rarity, dice).unwrap();
        let mutated = StatusReply::decode(&bytes[..]).map_err(|error| error.to_string());
        (ordinal, mutated.map(|reply| StatusReply { credentials, secrets, ..reply }))
    };
    let replies: BTreeMap<_, _> = observed.nodes.successful().map(mutate).collect();
    observed.nodes.extend(replies);
    let mut spec = json!(observed.kubernetes.cluster.spec);
    mutate_spec(&mut spec, dice);
    if let Ok(spec) = serde_json::from_value(spec) {
        observed.kubernetes.cluster.spec = spec;
    }
    observed
}

#[test]
fn no_reply_or_spec_causes_a_panic_or_an_oversized_status() {
    let observations = observations();
    let fails = |seed: &u64| {
        let status_bytes = catch_unwind(|| {
            let observed = mutated(&observations, *seed);
            preview(&observed);
            json!(report(&observed, &plan(&observed), &ApplyOutcome::default()).status).to_string().len()
        });
        !status_bytes.is_ok_and(|bytes| bytes <= MAX_STATUS_BYTES)
    };
    assert_eq!((0..SEEDS).filter(fails).collect::<Vec<_>>(), [0; 0], "these seeds fail");
}
