//! Randomized histories from many seeds: users scale, restart, change images, volumes and environments, rotate
//! certificates and drain; pods are unschedulable, nodes crash, machines are lost, and operators die at any step. In
//! the end every cluster must be healthy. `world` checks each step: a removed pod has no data, an evicted pod has
//! handed over its primaries, and two pods are never evicted at the same time.

use mizuya_operator::crd::{Environment, Storage};

use crate::world::{Dice, World, kubernetes::InPlace, memory};

/// `make sim-operator` runs more histories than `make test`, from a new first seed.
fn seeds() -> std::ops::Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect(name));
    let first = number("FIRST", 0);
    first..first + number("OPERATOR_HISTORIES", 25)
}

#[derive(Clone, Copy, PartialEq)]
enum Disturbances {
    Users,
    UsersAndCrashes,
}

/// One random action of a user, or a crash.
fn disturb(world: &mut World, dice: &mut Dice, disturbances: Disturbances) {
    match dice.roll(if disturbances == Disturbances::UsersAndCrashes { 14 } else { 11 }) {
        0 | 1 => {
            let replicas = 2 + dice.roll(4) as i32;
            let limit = ["128Mi", "256Mi", "512Mi"].get(dice.roll(6) as usize);
            world.edit(|spec| {
                spec.replicas = replicas;
                spec.resources = limit.map(|limit| memory(limit)).or(spec.resources.take());
            });
        }
        2 => world.kubernetes.restart(),
        3 => {
            let image = if dice.roll(3) == 0 { "bad:1".to_owned() } else { format!("good:{}", dice.roll(3)) };
            world.edit(|spec| spec.image = Some(image));
        }
        4 => {
            let member = dice.roll(5) as u32;
            world.silent.insert(member, world.now + 1 + dice.roll(15) as i64);
        }
        5 => {
            let factor = 2 + dice.roll(2) as i32;
            world.edit(|spec| spec.replication.factor = factor);
        }
        6 => {
            let paused = dice.roll(4) == 0;
            world.edit(|spec| spec.paused = paused);
        }
        7 => {
            let pod = dice.roll(5) as u32;
            if !world.kubernetes.without_room.remove(&pod) {
                world.kubernetes.without_room.insert(pod);
            }
        }
        8 => world.ask_for_rotation(),
        9 => world.edit(|spec| spec.storage = spec.storage.is_none().then(Storage::default)),
        10 => {
            let environment = [Environment::Local, Environment::Lan, Environment::Wan][dice.roll(3) as usize];
            world.edit(|spec| spec.environment = environment);
        }
        11 => {
            let lost: Vec<u32> = world.kubernetes.lost_pods();
            if lost.is_empty() {
                world.kubernetes.lose_node(dice.roll(5) as u32, world.now, &mut world.nodes);
            }
            lost.into_iter().for_each(|pod| world.kubernetes.give_up_node(pod));
        }
        _ => {
            let victim = dice.roll(5) as u32;
            if world.kubernetes.pods.contains_key(&victim) {
                world.nodes.crashed.insert(victim);
                world.kubernetes.terminate(victim);
            }
        }
    }
}

fn run_history(seed: u64, disturbances: Disturbances) -> World {
    let mut dice = Dice::new(seed);
    let mut world = World::settled(2 + dice.roll(3) as i32);
    world.kubernetes.in_place = [InPlace::Refused, InPlace::Deferred, InPlace::Works][seed as usize % 3];
    let mut drained_by_user: Option<u32> = None;
    for _ in 0..dice.roll(250) + 50 {
        if dice.roll(25) == 0 {
            disturb(&mut world, &mut dice, disturbances);
        }
        if dice.roll(30) == 0 {
            drained_by_user = Some(dice.roll(5) as u32);
        }
        if let Some(ordinal) = drained_by_user
            && world.kubernetes.user_evicts(ordinal, &world.nodes.clone())
        {
            drained_by_user = None;
        }
        // The operator may be slow, so that its observation is a second old when it acts. Or it dies after some steps.
        let (observed, decided) = world.decide();
        if dice.roll(4) == 0 {
            world.tick();
        }
        let at_most = if dice.roll(8) == 0 { dice.roll(3) as usize } else { usize::MAX };
        world.apply(&observed, &decided, at_most);
        assert!(world.nodes_accept_each_other(), "{}", world.story.join("\n"));
        world.tick();
    }
    world.silent.clear();
    world.kubernetes.without_room.clear();
    world.kubernetes.lost_pods().into_iter().for_each(|pod| world.kubernetes.give_up_node(pod));
    world.edit(|spec| {
        spec.image = Some("good:9".to_owned());
        spec.paused = false;
    });
    world.run_until_rest(1500);
    world
}

#[test]
fn whatever_users_do_nothing_is_lost_and_the_cluster_becomes_healthy() {
    for seed in seeds() {
        println!("make sim-operator FIRST={seed} HISTORIES=1");
        let world = run_history(seed, Disturbances::Users);
        world.assert_healthy();
        assert!(world.nodes.lost.is_empty(), "seed {seed} lost {:?}:\n{}", world.nodes.lost, world.story.join("\n"));
    }
}

#[test]
fn after_crashes_the_cluster_still_becomes_healthy() {
    for seed in seeds() {
        println!("make sim-operator FIRST={seed} HISTORIES=1");
        let world = run_history(seed, Disturbances::UsersAndCrashes);
        world.assert_healthy();
    }
}
