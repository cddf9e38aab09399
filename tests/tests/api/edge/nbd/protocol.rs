//! Tests for the NBD wire protocol, with both conforming and misbehaving clients.

use glimpse_tests::{Fault, FaultProxy, Random};

use super::{MIB, client::*, connect, edge_setup, sparse_image_data, start_upstream};

#[tokio::test(flavor = "multi_thread")]
async fn nbd_reads_and_block_status_report_same_holes() {
    let (origin, id) = start_upstream().await;
    let data = sparse_image_data();
    let edge = edge_setup(&origin.url(), &[]).start().await;
    let mut nbd = connect(&edge).await.open(&id).await;

    let offset = MIB - 10;
    let length = 2 * MIB + 30;
    let parts = [
        ReplyPart::Data(offset as u64, data[offset..MIB].to_vec()),
        ReplyPart::Hole(1 << 20, 1 << 20),
        ReplyPart::Hole(2 << 20, 1 << 20),
        ReplyPart::Data(3 << 20, data[3 * MIB..][..20].to_vec()),
    ];
    assert!(nbd.send_command(READ, 0, offset, length).await == parts);
    let whole = ReplyPart::Data(offset as u64, data[offset..][..length].to_vec());
    assert!(nbd.send_command(READ, DONT_FRAGMENT, offset, length).await == [whole]);
    assert_eq!(
        nbd.send_command(CACHE, 0, 4 * MIB, 777).await,
        [ReplyPart::End(0)]
    );
    assert!(nbd.read(0, data.len()).await.unwrap() == data);

    let map = ReplyPart::Extents(vec![((1 << 20) - 5, 0), (2 << 20, 3), ((1 << 20) + 777, 0)]);
    assert_eq!(nbd.send_command(STATUS, 0, 5, data.len() - 5).await, [map]);
    let first = ReplyPart::Extents(vec![((2 << 20) - 5, 3)]);
    assert_eq!(
        nbd.send_command(STATUS, ONE_EXTENT, MIB + 5, 3 * MIB).await,
        [first]
    );

    // Pipeline far more requests than the server handles at once, followed by a disconnect.
    let mut random = Random::new(7);
    let mut offsets: Vec<usize> = (0..500).map(|_| random.below(data.len() - 5000)).collect();
    let requests = offsets
        .iter()
        .flat_map(|at| encode_request(READ, 0, *at, 5000));
    let requests: Vec<u8> = requests
        .chain(encode_request(DISCONNECT, 0, 0, 0))
        .collect();
    nbd.send(&requests).await;
    while !offsets.is_empty() {
        let (offset, parts) = nbd.read_reply().await;
        offsets.swap_remove(offsets.iter().position(|at| *at == offset).unwrap());
        assert!(assemble_read(offset, parts).unwrap() == data[offset..][..5000]);
    }
    assert_eq!(nbd.wait_for_close().await, 0);
    assert_eq!(edge.metric("nbd_requests_total").await, 506.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn nbd_negotiation_supports_old_clients() {
    let (origin, id) = start_upstream().await;
    let data = sparse_image_data();
    let edge = edge_setup(&origin.url(), &[]).start().await;
    let size = (data.len() as u64).to_be_bytes();
    let mut nbd = connect(&edge).await.handshake(3).await;
    assert_eq!(nbd.exchange_option(LIST, &[]).await, [(ACK, vec![])]);
    assert_eq!(
        nbd.final_reply_type(LIST_CONTEXTS, &encode_contexts_option(&id, &[]))
            .await,
        INVALID
    );
    assert_eq!(nbd.final_reply_type(STRUCTURED, &[]).await, ACK);
    // The transmission flags: read-only, "don't fragment" supported, multiple connections, and the cache command.
    let reported = [&[0, 0], &size[..], &[0b101, 0b1000_0011]].concat();
    let sizes = vec![0, 3, 0, 0, 0, 1, 0, 0, 0x10, 0, 0, 0x40, 0, 0];
    assert_eq!(
        nbd.exchange_option(INFO, &encode_export_option(&id)).await,
        [(3, reported), (3, sizes), (ACK, vec![])]
    );
    for (option, queries, found) in [
        (LIST_CONTEXTS, &[][..], 1),
        (LIST_CONTEXTS, &["base:"], 1),
        (LIST_CONTEXTS, &["qemu:"], 0),
        (SET_CONTEXTS, &["x-y:z", "base:allocation"], 1),
        (SET_CONTEXTS, &["base:"], 0),
        (SET_CONTEXTS, &[], 0),
    ] {
        let replies = nbd
            .exchange_option(option, &encode_contexts_option(&id, queries))
            .await;
        assert_eq!(replies.len(), found + 1, "{option} {queries:?}");
        assert_eq!(replies[found].0, ACK);
    }
    assert_eq!(
        nbd.final_reply_type(GO, &encode_export_option(&id)).await,
        ACK
    );
    // Only the last selection of contexts applies, and it was empty.
    assert_eq!(
        nbd.send_command(STATUS, 0, 0, 1).await,
        [ReplyPart::End(EINVAL)]
    );

    for (flags, padding) in [(0, 124), (3, 0)] {
        let mut old = connect(&edge).await.handshake(flags).await;
        old.send_option(EXPORT_NAME, id.as_bytes()).await;
        let reported = [&size[..], &[0b101, 0b11], &vec![0; padding]].concat();
        assert_eq!(old.read_bytes(reported.len()).await, reported);
        assert_eq!(
            old.send_command(READ, DONT_FRAGMENT, 0, 1).await,
            [ReplyPart::End(EINVAL)]
        );
        assert_eq!(
            old.send_command(READ, 0, 9, 3 * MIB).await,
            [ReplyPart::End(0)]
        );
        assert!(old.read_bytes(3 * MIB).await == data[9..][..3 * MIB]);
    }

    let mut leaving = connect(&edge).await.handshake(3).await;
    assert_eq!(leaving.final_reply_type(ABORT, &[]).await, ACK);
    assert_eq!(leaving.wait_for_close().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_nbd_requests_are_rejected() {
    let (origin, id) = start_upstream().await;
    let data = sparse_image_data();
    let edge = edge_setup(&origin.url(), &[]).start().await;
    let greeted = async || connect(&edge).await.handshake(3).await;
    let mut nbd = greeted().await;
    assert_eq!(nbd.final_reply_type(STRUCTURED, &[]).await, ACK);
    let stranger = uuid::Uuid::new_v4().to_string();
    for (option, data, verdict) in [
        (5, vec![], UNSUPPORTED),
        (999, vec![1; 9000], UNSUPPORTED),
        (LIST, vec![0], INVALID),
        (STRUCTURED, vec![0], INVALID),
        (GO, vec![], INVALID),
        (GO, vec![0xff; 6], INVALID),
        (GO, encode_string(&id), INVALID),
        (GO, [encode_export_option(&id), vec![0]].concat(), INVALID),
        (
            SET_CONTEXTS,
            [encode_string(&id), vec![0xff; 4]].concat(),
            INVALID,
        ),
        (GO, encode_export_option(""), UNKNOWN),
        (
            GO,
            encode_export_option(&format!("../images/{id}")),
            UNKNOWN,
        ),
        (GO, encode_export_option(&stranger), UNKNOWN),
    ] {
        assert_eq!(
            nbd.final_reply_type(option, &data).await,
            verdict,
            "{option} {data:?}"
        );
    }

    let mut nbd = connect(&edge).await.open(&id).await;
    for (command, flags, offset, length, error) in [
        (READ, 0, data.len(), 1, EINVAL),
        (READ, 0, 1, data.len(), EINVAL),
        (READ, 0, usize::MAX, 2, EINVAL),
        (READ, 0, 0, 0, EINVAL),
        (READ, 0, 0, u32::MAX as usize, EINVAL),
        (READ, 1 << 9, 0, 1, EINVAL),
        (CACHE, 0, usize::MAX, 1, EINVAL),
        (STATUS, 0, 0, u32::MAX as usize, EINVAL),
        (99, 0, 0, 1, EINVAL),
        // The trim and write-zeroes commands.
        (4, 0, 0, 512, EPERM),
        (6, 0, 0, 512, EPERM),
    ] {
        let parts = nbd.send_command(command, flags, offset, length).await;
        assert_eq!(
            parts,
            [ReplyPart::End(error)],
            "{command} {offset} {length}"
        );
    }
    // The payload of a rejected write must not be parsed as further requests.
    let payload = encode_request(DISCONNECT, 0, 0, 0).repeat(4000);
    nbd.send(&[encode_request(WRITE, 0, 3, payload.len()), payload].concat())
        .await;
    assert_eq!(nbd.read_reply().await, (3, vec![ReplyPart::End(EPERM)]));

    assert_eq!(
        connect(&edge)
            .await
            .handshake(4)
            .await
            .wait_for_close()
            .await,
        0
    );
    let huge = [&b"IHAVEOPT"[..], &[0, 0, 0, 7], &[0xff; 4]].concat();
    let unknown = [&b"IHAVEOPT"[..], &[0, 0, 0, 1], &encode_string(&stranger)].concat();
    for bytes in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), huge, unknown] {
        let mut hostile = greeted().await;
        hostile.send(&bytes).await;
        assert_eq!(hostile.wait_for_close().await, 0);
    }
    let mut endless = greeted().await;
    endless
        .send(&b"IHAVEOPT\0\0\0\x03\0\0\0\0".repeat(100))
        .await;
    assert!(endless.wait_for_close().await < 100 * 20);
    for bytes in [vec![7; 28], encode_request(WRITE, 0, 0, u32::MAX as usize)] {
        let mut hostile = connect(&edge).await.open(&id).await;
        hostile.send(&bytes).await;
        assert_eq!(hostile.wait_for_close().await, 0);
    }
    assert!(nbd.read(0, 100).await.unwrap() == data[..100]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_nbd_clients_are_disconnected() {
    let (origin, id) = start_upstream().await;
    let edge = edge_setup(&origin.url(), &[])
        .set("edge.nbd_limits.connections", 2)
        .set("edge.nbd_limits.handshake_timeout", "3s")
        .set("limits.slow_client_timeout", "1s");
    let edge = edge.start().await;
    let mut stalled_client = connect(&edge).await.open(&id).await;
    let mute = connect(&edge).await.handshake(3).await;
    assert_eq!(connect(&edge).await.wait_for_close().await, 0);
    stalled_client
        .send(&encode_request(READ, 0, 0, MIB).repeat(1000))
        .await;
    assert_eq!(mute.wait_for_close().await, 0);
    edge.wait_for_metric("nbd_connections", |value| value == 0.0)
        .await;
    assert!(edge.metric("nbd_requests_total").await < 100.0);
    connect(&edge).await.open(&id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_read_blocks_no_other_read() {
    let (origin, id) = start_upstream().await;
    let data = sparse_image_data();
    let proxy = FaultProxy::start(origin.address(), Fault::Cut, 0, 0).await;
    let edge = edge_setup(&proxy.url(), &[])
        .set("edge.health_interval", "100ms")
        .set("edge.health_timeout", "1s")
        .set("edge.link.retry_timeout", "1s");
    let edge = edge.start().await;
    let mut nbd = connect(&edge).await.open(&id).await;
    nbd.read(4 * MIB, 9).await.unwrap();
    proxy.fail_after(Fault::Stall, 0);
    nbd.send(&encode_request(READ, 0, 0, 9)).await;
    assert!(nbd.read(4 * MIB, 9).await.unwrap() == data[4 * MIB..][..9]);
    assert_eq!(nbd.read_reply().await, (0, vec![ReplyPart::End(EIO)]));
    proxy.end_outage();
    for attempt in 0.. {
        match nbd.read(0, 9).await {
            Ok(bytes) => return assert!(bytes == data[..9]),
            Err(error) => assert!(error == EIO && attempt < 600, "{error}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reverified_cached_chunk_counts_as_hit() {
    let (origin, id) = start_upstream().await;
    let setup = edge_setup(&origin.url(), &[]).set("cache.audit_interval", "0s");
    let edge = setup.start().await;
    let mut nbd = connect(&edge).await.open(&id).await;

    for length in [512, 4096] {
        nbd.read(0, length).await.unwrap();
    }

    assert_eq!(edge.metric("edge_served_bytes_total").await, 4608.0);
    assert_eq!(edge.metric("edge_hit_bytes_total").await, 4096.0);
}
