//! Tests against a real node, which `make test-bindings` starts with the functions of tests/bindings/app.py.
use std::task::{Context, Wake};
use std::{env, future::Future, pin::Pin, sync::Arc, thread, time::Duration};
use zmesh::*;

const PATIENCE: Duration = Duration::from_secs(60);

fn config(variable: &str) -> NetworkConfig {
    let address = env::var(variable).expect("run these tests with 'make test-bindings'");
    NetworkConfig { timeout: PATIENCE, silence_timeout: PATIENCE, ..NetworkConfig::from_env([address]).unwrap() }
}

fn join(config: NetworkConfig) -> Result<AgentNetworkManager> {
    block_on(AgentNetworkManager::join_network(config))
}

fn name_of<T>(result: Result<T>) -> String {
    match result.err() {
        Some(Error::Node { name, .. }) => name,
        other => format!("{other:?}"),
    }
}

/// Compiles only for futures that a multi-threaded runtime can spawn.
fn run(future: impl Future<Output = Result<()>> + Send) {
    block_on(future).unwrap();
}

/// Polls a future once, which starts its call.
fn start<F: Future>(future: F) -> Pin<Box<F>> {
    struct Ignored;
    impl Wake for Ignored {
        fn wake(self: Arc<Self>) {}
    }
    let mut future = Box::pin(future);
    let _ = future.as_mut().poll(&mut Context::from_waker(&Arc::new(Ignored).into()));
    future
}

#[test]
fn agents_exchange_messages_requests_and_broadcasts() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let agent = network.register_agent(u64::MAX, &["rust"], &[("language", "fr")]).await?;
        let sender = network.register_agent(0, &[], &[]).await?;
        assert_eq!(name_of(network.register_agent(u64::MAX, &[], &[]).await), "AgentExists");
        let listed = network.agents().await?.into_iter().find(|each| each.agent_id == u64::MAX).unwrap();
        assert_eq!((&*listed.capabilities[0], &*listed.metadata["language"]), ("rust", "fr"));

        let mut sent = AgentMessage::new(sender.agent_id(), Some(u64::MAX), Payload::bytes([0, 255]));
        sent.priority = MessagePriority::High;
        sent.message_type = MessageType::Heartbeat;
        sent.message_id = network.send_message(&sent).await?;
        let got = agent.receive(PATIENCE).await?;
        assert_eq!(got.item, AgentMessage { timestamp: got.timestamp, ..sent });
        got.ack().await?;

        let clone = network.clone();
        let question = AgentMessage::to_capability(0, "rust", Payload::Json(json!([1])));
        let asking = thread::spawn(move || block_on(clone.request(&question, false)));
        let got = agent.receive(PATIENCE).await?;
        assert_eq!((got.message_type, &got.payload), (MessageType::Query, &Payload::Json(json!([1]))));
        got.reply(Payload::Json(json!(null))).await?;
        assert_eq!(asking.join().unwrap()?, Payload::Json(json!(null)));

        network.broadcast_message(sender.agent_id(), Payload::bytes("all")).await?;
        let got = agent.receive(PATIENCE).await?;
        assert_eq!((got.to_agent, &got.payload), (None, &Payload::bytes("all")));
        assert_eq!(agent.receive(Duration::from_millis(1)).await.err(), Some(Error::Timeout));

        drop((got, agent));
        while network.agents().await?.iter().any(|each| each.agent_id == u64::MAX) {}
        network.leave_network().await?;
        assert_eq!(network.agents().await, Err(Error::NotConnected));
        Ok(())
    });
}

#[test]
fn a_batch_arrives_in_order_and_reports_an_error_in_its_middle() {
    let network = join(NetworkConfig { concurrency: 300, ..config("NODE") }).unwrap();
    run(async {
        let agent = network.register_agent(31, &[], &[]).await?;
        let mut batch: Vec<_> = (0..600).map(|n| AgentMessage::new(0, Some(31), Payload::Json(json!(n)))).collect();
        network.send_messages(&batch).await?;
        for half in batch.chunks(300) {
            let mut deliveries = Vec::new();
            for sent in half {
                deliveries.push(agent.receive(PATIENCE).await?);
                assert_eq!(deliveries.last().unwrap().payload, sent.payload);
            }
            agent.ack_all(deliveries).await?;
        }
        batch[1].to_agent = Some(999);
        assert_eq!(name_of(network.send_messages(&batch[..3]).await), "UnknownAgent");
        Ok(())
    });
}

#[test]
fn concurrent_sends_each_get_their_own_result() {
    let network = join(config("NODE")).unwrap();
    let _agent = block_on(network.register_agent(34, &[], &[])).unwrap();
    thread::scope(|scope| {
        for (to, size, expected) in [(34, 1, "None"), (999, 1, "UnknownAgent"), (34, 12 << 20, "MessageTooLarge")] {
            let message = AgentMessage::new(0, Some(to), Payload::bytes(vec![0; size]));
            let network = &network;
            scope.spawn(move || {
                for _ in 0..if size == 1 { 200 } else { 1 } {
                    assert_eq!(name_of(block_on(network.send_message(&message))), expected);
                }
            });
        }
    });
}

#[test]
fn state_has_versions_and_conflicts_and_can_be_watched() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let _agent = network.register_agent(32, &[], &[]).await?;
        assert_eq!(network.get_state("rust/a", ConsistencyLevel::Eventual).await?, None);
        let first = network.sync_state(&DistributedState::new("rust/a", 32, "one")).await?;
        assert_eq!((first.agent_id, &first.data[..]), (32, &b"one"[..]));
        network.call("zmesh.add", json!({"key": "rust/0"}), false).await?;
        let counters = network.watch_state("rust/0").await?;
        assert_eq!(counters.receive(Duration::from_millis(500)).await.err(), Some(Error::Timeout));
        assert_eq!(network.watch_state("rust/").await?.receive(PATIENCE).await?.item, first);
        let second = network.sync_state(&DistributedState { data: "two".into(), ..first.clone() }).await?;
        assert!(second.version > first.version && second.conflicts.is_empty());
        let stale = network.sync_state(&DistributedState { data: "three".into(), agent_id: 0, ..first }).await?;
        assert_eq!(stale.conflicts.len(), 1);
        assert_eq!(network.get_state("rust/a", ConsistencyLevel::Eventual).await?, Some(stale));
        Ok(())
    });
}

#[test]
fn update_fails_if_the_key_has_changed_and_an_overwrite_does_not() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let agent = network.register_agent(0, &[], &[]).await?;
        let new = DistributedState::new("rust.roster", agent.agent_id(), "new");
        let overwritten = network.sync_state(&new).await?;
        let first = network.get_state("rust.roster", ConsistencyLevel::Eventual).await?.unwrap();
        let second = network.get_state("rust.roster", ConsistencyLevel::Eventual).await?.unwrap();
        let updated = network.sync_state(&first).await?;
        assert_eq!(name_of(network.sync_state(&second).await), "ConcurrentWrites");
        for overwrite in [&first, &overwritten, &new] {
            network.sync_state(overwrite).await?;
        }
        for outdated in [&second, &updated] {
            assert_eq!(name_of(network.sync_state(outdated).await), "ConcurrentWrites");
        }
        Ok(())
    });
}

#[test]
fn concurrent_updates_must_be_merged() {
    let network = join(config("NODE")).unwrap();
    run(async {
        network.sync_state(&DistributedState::new("rust.crossed", 0, "ada;")).await?;
        network.call("cross", json!({"key": "rust.crossed"}), false).await?;
        let mut state = network.get_state("rust.crossed", ConsistencyLevel::Eventual).await?.unwrap();
        assert_eq!(name_of(network.sync_state(&state).await), "ConcurrentWrites");
        state.data.extend(state.conflicts.drain(..).flatten());
        let merged = network.sync_state(&state).await?;
        assert_eq!((&merged.data[..], merged.conflicts.len()), (&b"bob;ada;"[..], 0));
        Ok(())
    });
}

#[test]
fn strong_key_is_read_and_watched_without_its_level() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let watch = network.watch_state("rust.board/").await?;
        let mut task = DistributedState::new("rust.board/1", 0, "open");
        task.consistency_level = ConsistencyLevel::Strong;
        network.sync_state(&task).await?;
        assert_eq!(watch.receive(PATIENCE).await?.data, b"open");
        let read = network.get_state("rust.board/1", ConsistencyLevel::Eventual).await?.unwrap();
        network.sync_state(&task).await?;
        assert_eq!(name_of(network.sync_state(&read).await), "ConcurrentWrites");
        Ok(())
    });
}

#[test]
fn checked_write_fails_if_the_key_was_created_or_changed() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let mut new = DistributedState::new("rust.checked", 0, "one");
        assert!(matches!(network.sync_state_checked(&new).await, Err(Error::Invalid(_))));
        new.consistency_level = ConsistencyLevel::Strong;
        let first = network.sync_state_checked(&new).await?;
        network.sync_state_checked(&first).await?;
        for stale in [&new, &first] {
            let result = network.sync_state_checked(stale).await;
            assert!(matches!(result, Err(Error::Node { name, .. }) if name == "ValueChanged"));
        }
        network.sync_state(&new).await?;
        Ok(())
    });
}

#[test]
fn topics_retain_values_and_deliver_a_dropped_durable_event_again() {
    let network = join(config("NODE")).unwrap();
    run(async {
        for key in ["cleared", "kept"] {
            let options = PublishOptions { key, retain: true, ttl: Some(PATIENCE * 10), ..Default::default() };
            network.publish("rust.limit", Payload::Json(json!(21)), options).await?;
        }
        network.clear_retained("rust.limit", "cleared").await?;
        let limits = network.subscribe("rust.limit", SubscribeOptions { last_values: true, ..Default::default() });
        let event = limits.await?.receive(PATIENCE).await?;
        assert_eq!((&*event.key, &event.payload), ("kept", &Payload::Json(json!(21))));

        let options = SubscribeOptions { queue: Some("packers"), durable: true, ..Default::default() };
        let orders = network.subscribe("rust.orders", options).await?;
        network
            .publish("rust.orders", Payload::bytes("1"), PublishOptions { durable: true, ..Default::default() })
            .await?;
        let dropped = orders.receive(PATIENCE).await?.item.clone();
        let again = orders.receive(PATIENCE).await?;
        assert_eq!((&dropped.durable_id, dropped.attempt), (&dropped.message_id, 1));
        assert_eq!(again.item, Event { attempt: 2, ..dropped });
        again.reject("no such order").await?;

        network
            .publish("rust.orders", Payload::bytes("2"), PublishOptions { durable: true, ..Default::default() })
            .await?;
        let next = orders.receive(PATIENCE).await?;
        assert_eq!((&next.payload, next.attempt), (&Payload::bytes("2"), 1));
        next.ack().await
    });
}

#[test]
fn a_call_that_outlasts_the_silence_timeout_runs_once() {
    let network = join(NetworkConfig { silence_timeout: Duration::from_secs(5), ..config("NODE") }).unwrap();
    assert_eq!(block_on(network.call("count", json!({"name": "rust slow", "wait_s": 6}), false)), Ok(json!(1)));
}

#[test]
fn calls_have_streams_timeouts_and_typed_errors() {
    let network = join(config("NODE")).unwrap();
    run(async {
        assert_eq!(network.call("words", json!({"text": "a b"}), false).await?, json!(["a", "b"]));
        assert_eq!(name_of(network.call("words", json!({}), false).await), "InvalidArguments");
        let hasty = network.with_timeout(Duration::from_secs(1));
        assert_eq!(hasty.call("count", json!({"name": "", "wait_s": 600}), false).await, Err(Error::Timeout));
        Ok(())
    });
}

#[test]
fn after_a_lost_connection_only_an_idempotent_call_is_repeated() {
    let network = join(config("PROXY")).unwrap();
    run(async {
        let agent = network.register_agent(33, &[], &[]).await?;
        network.send_message(&AgentMessage::new(0, Some(33), Payload::bytes("before"))).await?;
        let before = agent.receive(PATIENCE).await?;
        assert_eq!(network.call("cut", json!({"name": "rust once"}), false).await, Err(Error::ConnectionLost));
        assert_eq!(before.ack().await, Err(Error::ConnectionLost));
        network.send_message(&AgentMessage::new(33, Some(33), Payload::bytes("after"))).await?;
        assert!(agent.receive(PATIENCE).await?.after_gap);
        assert_eq!(network.call("count", json!({"name": "rust once"}), false).await?, 2);
        assert_eq!(network.call("cut", json!({"name": "rust twice"}), true).await?, 2);

        let network = join(NetworkConfig { silence_timeout: Duration::from_secs(5), ..config("PROXY") })?;
        assert_eq!(network.call("cut", json!({"name": "rust silent", "silently": true}), true).await?, 2);
        Ok(())
    });
}

#[test]
fn joining_tells_rejected_keys_from_an_absent_node() {
    let stranger = zmq::CurveKeyPair::new().unwrap();
    let mut unknown = config("NODE");
    unknown.endpoints[0].public_key = zmq::z85_encode(&stranger.public_key).unwrap();
    unknown.endpoints[0].secret_key = zmq::z85_encode(&stranger.secret_key).unwrap();
    let mut foreign = config("NODE");
    foreign.endpoints[0].server_key = unknown.endpoints[0].public_key.clone();
    assert_eq!(join(unknown.clone()).err(), Some(Error::KeysRejected));
    assert_eq!(join(foreign).err(), Some(Error::KeysRejected));
    let absent = NetworkConfig { timeout: Duration::from_millis(300), ..config("NOBODY") };
    assert_eq!(join(absent).err(), Some(Error::NotConnected));
    assert!(matches!(join(NetworkConfig::new(Vec::new())), Err(Error::Invalid(_))));

    let endpoints = [config("NOBODY"), unknown, config("NODE")].map(|mut each| each.endpoints.remove(0));
    assert!(join(NetworkConfig { endpoints: endpoints.into(), ..config("NODE") }).is_ok());
}

#[test]
fn a_busy_receiver_blocks_no_other_write_with_lanes() {
    let network = block_on(AgentNetworkManager::join_with_lanes(config("NODE"))).unwrap();
    run(async {
        let _agents = (network.register_agent(35, &[], &[]).await?, network.register_agent(36, &[], &[]).await?);
        let hello = AgentMessage::new(0, Some(36), Payload::bytes("hello"));
        let picture = AgentMessage::new(0, Some(35), Payload::bytes(vec![0; 50_000]));
        let hasty = network.with_timeout(Duration::from_secs(1));
        while hasty.send_message(&picture).await.is_ok() {}
        while hasty.send_messages(&[hello.clone(), picture.clone(), hello.clone()]).await.is_ok() {}
        network.publish("rust.alarms", Payload::bytes("slow"), Default::default()).await?;
        network.sync_state(&DistributedState::new("rust.mode", 0, "safe")).await?;
        network.send_message(&hello).await.map(drop)
    });
}

#[test]
fn writes_that_have_timed_out_all_run_in_order_by_default() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let busy = network.register_agent(39, &[], &[]).await?;
        let picture = AgentMessage::new(0, Some(39), Payload::bytes(vec![0; 500_000]));
        let note = AgentMessage::new(0, Some(39), Payload::bytes("note"));
        let pictures: Vec<_> = (0..40).map(|_| start(network.send_message(&picture))).collect();
        let notes: Vec<_> = (0..300).map(|_| start(network.send_message(&note))).collect();
        let hasty = network.with_timeout(Duration::from_secs(1));
        let done = DistributedState::new("rust.pictures", 0, "sent");
        assert_eq!(hasty.sync_state(&done).await, Err(Error::Timeout));
        drop((pictures, notes));
        assert!(hasty.sync_state(&done).await.is_err());
        for _ in 0..340 {
            busy.receive(PATIENCE).await?.ack().await?;
        }
        Ok(())
    });
}

#[test]
fn dropped_calls_free_their_slots_with_lanes() {
    let network = block_on(AgentNetworkManager::join_with_lanes(config("NODE"))).unwrap();
    run(async {
        let _silent = network.register_agent(37, &[], &[]).await?;
        let question = AgentMessage::new(0, Some(37), Payload::bytes("?"));
        let patient = network.with_timeout(PATIENCE * 10);
        let calls: Vec<_> = (0..300).map(|_| start(patient.request(&question, false))).collect();
        network.publish("rust.alarms", Payload::bytes("the calls are sent"), Default::default()).await?;
        drop(calls);
        network.agents().await.map(drop)
    });
}

#[test]
fn an_agent_continues_after_a_cancelled_reply_a_refused_reply_and_an_unreadable_message() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let agent = network.register_agent(38, &[], &[]).await?;
        let message = AgentMessage::new(0, Some(38), Payload::bytes("work"));
        for _ in 0..50 {
            let (clone, question) = (network.clone(), message.clone());
            let asking = thread::spawn(move || block_on(clone.request(&question, false)));
            drop(start(agent.receive(PATIENCE).await?.reply(Payload::bytes("done"))));
            assert_eq!(asking.join().unwrap()?, Payload::bytes("done"));
        }
        let nested = Payload::Json((0..150).fold(json!(0), |inner, _| json!([inner])));
        network.send_messages(&[message.clone(), AgentMessage::new(0, Some(38), nested), message]).await?;
        let refused = agent.receive(PATIENCE).await?.reply(Payload::Json("x".repeat(16 << 20).into())).await;
        assert_eq!(name_of(refused), "MessageTooLarge");
        assert!(agent.receive(PATIENCE).await?.after_gap);
        Ok(())
    });
}

#[test]
fn an_agent_without_a_fixed_id_sends_and_acknowledges_after_reconnections() {
    let network = join(config("PROXY")).unwrap();
    run(async {
        let agent = network.register_agent(0, &[], &[]).await?;
        let mut ids = Vec::new();
        let mut deliveries = Vec::new();
        for name in ["rust first id", "rust second id"] {
            ids.push(agent.agent_id());
            network.call("cut", json!({ "name": name }), true).await?;
            while ids.contains(&agent.agent_id()) {
                network.agents().await?;
            }
            for &id in &ids {
                network.send_message(&AgentMessage::new(id, Some(agent.agent_id()), Payload::bytes("hi"))).await?;
            }
            deliveries.push(agent.receive(PATIENCE).await?);
        }
        assert_eq!(agent.ack_all(deliveries).await, Err(Error::ConnectionLost));
        assert_eq!(agent.receive(PATIENCE).await?.from_agent, agent.agent_id());
        Ok(())
    });
}

#[test]
fn values_arrive_as_the_readme_says() {
    let network = join(config("NODE")).unwrap();
    run(async {
        let floats = network.call("floats", json!({}), true).await?;
        assert_eq!(network.call("changed_floats", json!({ "values": floats }), true).await?, 0);
        let time = "2030-01-02T00:00:00Z";
        let values =
            json!([null, 2f64.powi(64), "aGk=", [1], {"1": true}, {"x": 1}, "random", time, "PT90S", "1.10", null]);
        assert_eq!(network.call("values", json!({}), true).await?, values);
        Ok(())
    });
}

#[test]
fn data_types_work_with_serde() {
    type All = (AgentMessage, DistributedState, Vec<AgentNode>, Vec<Event>);
    let message = AgentMessage::new(u64::MAX, None, Payload::Json(json!([1])));
    let all: All = (message, DistributedState::new("a", 1, [0, 255]), vec![], vec![]);
    assert_eq!(json!(all.0.priority), "normal");
    assert_eq!(serde_json::from_value::<All>(json!(all)).unwrap(), all);
}

#[test]
fn joining_waits_for_a_node_behind_a_proxy() {
    block_on(join(config("NODE")).unwrap().call("refuse", json!({"connections": 7}), true)).unwrap();
    assert_eq!(join(config("PROXY")).err(), None);
}

#[test]
fn an_endpoint_can_have_either_version_of_ip() {
    let mut addresses = vec![env::var("NODE").unwrap().replace("127.0.0.1", "localhost")];
    if let Ok(address) = env::var("PROXY_IPV6") {
        // Without its brackets, the address is treated like a name that has no IPv4 address.
        addresses.extend([address.replace(['[', ']'], ""), address]);
    }
    for address in addresses {
        let mut given = config("NODE");
        given.endpoints[0].address = address;
        assert_eq!(join(given).err(), None);
    }
}
