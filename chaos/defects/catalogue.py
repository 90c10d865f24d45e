"""The catalogue of seeded defects: small, realistic mistakes in the product, for each guarantee that the suite checks.

When a change of the product breaks a defect's `right` text, adapt the defect. Add one for each new rule on which a
guarantee depends.
"""

from __future__ import annotations

from chaos.defects.defect import Defect, Run

# The runs for defects that the default run's cluster or faults can't show. docs/testing.md names each.
QUIET_ZONES = Run(faults="pause", workload="life", time_s=20)
POWER_LOSS = Run(faults="power-loss", workload="register,images,ids,set,life,data", time_s=10)
GROUPS = Run(has_groups=True)
ROLLED_BACK_ZONE = Run(faults="rolled-back-zone", workload="set", time_s=20)
HUNG_DISK = Run(faults="gray-hung-disk", workload="set", time_s=5)
SATELLITE = Run(faults="pause", workload="register", time_s=1, link="satellite")
COLD_START = Run(faults="cold-start-group-past", workload="set", time_s=5, has_groups=True)
OVERLOAD = Run(faults="overload", workload="register", time_s=5)

_ALL = (
    Defect(
        "ack-before-sync",
        "P1",
        "a follower acknowledges entries before it has synced them",
        "raftreg/raft/node.py",
        right="        appended = self.journal.dirty\n",
        wrong="        appended = self.journal.dirty\n"
        "        if not self.core.is_leader:\n"
        "            self._mailbox.release()\n",
    ),
    Defect(
        "commit-without-majority",
        "P1",
        "the leader counts entries as replicated once it has sent them",
        "raftreg/raft/engine.py",
        right="        self.doTick(0)\n",
        wrong="        if self.is_leader:\n"
        "            for node, index in self._SyncObj__raftNextIndex.items():\n"
        '                self.private("raftMatchIndex")[node] = index - 1\n'
        "        self.doTick(0)\n",
    ),
    Defect(
        "registry-never-syncs",
        "P1",
        "a peer syncs neither its write-ahead file nor LMDB",
        "raftreg/storage/store.py",
        right="        self._syncs = sync\n",
        wrong="        self._syncs = sync = False\n",
        run=POWER_LOSS,
    ),
    Defect(
        "replay-drops-last-record",
        "P1",
        "a start takes the last record of the write-ahead file for a torn write",
        "raftreg/storage/write_ahead.py",
        right="    return Replay(records)\n",
        wrong="    return Replay(records[:-1])\n",
    ),
    Defect(
        "replay-skips-file",
        "P1",
        "a start ignores the write-ahead file",
        "raftreg/storage/store.py",
        right="        replay = write_ahead.replay(content, mark)\n",
        wrong="        replay = Replay([])\n",
    ),
    Defect(
        "follower-reads-locally",
        "P2",
        "a follower serves linearizable reads before it has applied the read index",
        "raftreg/peer/reads.py",
        right="            if self._raft.applied < index:\n",
        wrong="            if self._raft.is_leader and self._raft.applied < index:\n",
    ),
    Defect(
        "leader-reads-alone",
        "P2",
        "the leader confirms a read index without a majority",
        "raftreg/raft/read_rounds.py",
        right="self._sent[0].round <= confirmed:",
        wrong="self._sent[0].round <= own:",
    ),
    Defect(
        "bound-ignored",
        "P2",
        "a bounded read is served however stale the peer is",
        "raftreg/peer/reads.py",
        right="if staleness is not None and staleness <= max_staleness_s:",
        wrong="if staleness is not None:",
    ),
    Defect(
        "conflict-off-by-one",
        "P2",
        "a compare-and-set succeeds although it is one version late",
        "raftreg/state/images/image_commands.py",
        right='base_version < before["version"]:',
        wrong='base_version < before["version"] - 1:',
    ),
    Defect(
        "id-reused-after-failover",
        "P3",
        "a new leader's first entry takes back the last ID",
        "raftreg/state/machine.py",
        right="        ctx.close(index)\n",
        wrong="        if not commands and ctx.head.next_id > 1:\n"
        "            ctx.head.next_id -= 1\n"
        "        ctx.close(index)\n",
    ),
    Defect(
        "block-granted-twice",
        "P3",
        "an ID block is granted, and half of its numbers are issued again",
        "raftreg/state/ids/allocator.py",
        right='    last = first + command["size"] - 1\n',
        wrong='    last = first + command["size"] - 1\n    ctx.head.next_id -= command["size"] // 2\n',
    ),
    Defect(
        "merged-allocations-overlap",
        "P3",
        "allocations that share a command get overlapping ranges",
        "raftreg/peer/submissions.py",
        right="            first += count\n",
        wrong="            first += count - 1\n",
    ),
    Defect(
        "pool-saved-late",
        "P3",
        "a gateway stores its next image number only now and then, and repeats numbers after a restart",
        "zonegw/database/id_pool.py",
        right='                number = block["next"]\n                block["next"] += 1\n',
        wrong='                number = self._taken = max(block["next"], getattr(self, "_taken", 0) + 1)\n'
        '                if number % 256 == 0 or number == block["last"]:\n'
        '                    block["next"] = number + 1\n',
    ),
    Defect(
        "blocks-not-sealed",
        "P3",
        "a gateway whose database was rolled back keeps using its ID blocks",
        "zonegw/database/id_pool.py",
        right='                block["sealed"] = reason\n',
        wrong="",
        run=ROLLED_BACK_ZONE,
    ),
    Defect(
        "key-forgotten",
        "P4",
        "the registry doesn't remember the result of an idempotency key",
        "raftreg/state/idempotency.py",
        right="    _remember(ctx, name, arguments, without_images(result), account)\n",
        wrong="",
    ),
    Defect(
        "resent-write-applied-again",
        "P4",
        "the registry applies a write again that a gateway has resent",
        "raftreg/state/zones/sessions.py",
        right="        return _replay(ctx, command, session)\n",
        wrong='        return {"sequence": sequence, "result": _perform(ctx, command, session, validate)}\n',
    ),
    Defect(
        "zone-acks-before-commit",
        "P5",
        "a gateway acknowledges a write before its commit has ended",
        "zonegw/images/writes.py",
        right="        await self.store.durable()\n        wait_s = None if request is None else request.wait_s\n",
        wrong="        wait_s = None if request is None else request.wait_s\n",
    ),
    Defect(
        "write-not-queued",
        "P5",
        "a gateway acknowledges one create without queueing it",
        "zonegw/database/write_queue.py",
        right="        self._put(txn, write)\n        return position\n",
        wrong='        if command["op"] == "create_image" and position > 60 and not txn.get("meta", b"dropped"):\n'
        '            txn.put("meta", b"dropped", b"1")\n'
        "            return position\n"
        "        self._put(txn, write)\n"
        "        return position\n",
    ),
    Defect(
        "outage-parks-queue",
        "P5",
        "a gateway takes an unreachable registry for a lost session, and parks its queue",
        "zonegw/sync/drainer.py",
        right="                self.problem.set(str(error))\n                self._sessions.reopen()\n",
        wrong="                self._lose_session(str(error))\n",
    ),
    Defect(
        "data-taken-for-zeros",
        "P5",
        "a block that ends with zeros is stored as a hole",
        "zonegw/stores/sparse.py",
        right="yield piece.startswith(_ZEROS[: len(block)], start), block",
        wrong="yield not any(block[-512:]), block",
    ),
    Defect(
        "upload-not-synced",
        "P5",
        "a gateway acknowledges an upload without syncing its file",
        "zonegw/stores/file_writer.py",
        right="            os.fsync(self._handle)\n            self._close()\n",
        wrong="            self._close()\n",
        run=POWER_LOSS,
    ),
    Defect(
        "no-create-in-partition",
        "P6",
        "a partitioned zone refuses to create images",
        "zonegw/images/images.py",
        right="        checked = self.check_create(request.who, attributes, properties, tags)\n",
        wrong="        if not self._registry.available():\n"
        '            raise Conflict("the registry is unreachable")\n'
        "        checked = self.check_create(request.who, attributes, properties, tags)\n",
    ),
    Defect(
        "delete-waits-for-registry",
        "P6",
        "a zone's delete of its own image waits for the registry",
        "zonegw/images/images.py",
        right="            await self.settle(image, position, request)\n\n    # Validation",
        wrong='            await self.settle(image | {"home_zone": ""}, position, request)\n\n    # Validation',
    ),
    Defect(
        "time-floor-forgotten",
        "P6",
        "a gateway forgets at a reboot which time has passed",
        "zonegw/gateway/floor_file.py",
        right="known_time.keep_floor(stored.floor_s, has_gap=True)\n",
        wrong="known_time.keep_floor(0.0, has_gap=True)\n",
        run=COLD_START,
    ),
    Defect(
        "staleness-understated",
        "P6",
        "a gateway reports at most one second of staleness",
        "zonegw/sync/feed_consumer.py",
        right="else self._clock() - self._state.complete_to\n",
        wrong="else min(1.0, self._clock() - self._state.complete_to)\n",
    ),
    Defect(
        "cache-ignores-own-writes",
        "P7",
        "a gateway serves a cached image although a pending write has changed it",
        "zonegw/database/image_cache.py",
        right="cached.rows == rows else None",
        wrong="cached.rows[0] == rows[0] else None",
    ),
    Defect(
        "overlay-dropped-at-ack",
        "P7",
        "a zone forgets its write when the registry has acknowledged it, before the changefeed delivers it",
        "zonegw/database/overlay.py",
        right='        row["base"] = newest(row["base"], image)\n    elif not folding',
        wrong='        row["base"] = None\n    elif not folding',
    ),
    Defect(
        "revision-not-awaited",
        "P7",
        "a gateway doesn't wait for the revision that a client has seen in another zone",
        "zonegw/gateway/status.py",
        right="await self.feed.wait_for_position((int(match[1]), int(match[2])))",
        wrong="await self.feed.wait_for_position((int(match[1]), 0))",
    ),
    Defect(
        "unsynced-rows-not-shown",
        "P7",
        "a gateway shows the position of the changefeed's unsynced rows, but not their images",
        "zonegw/database/unsynced.py",
        right="        if rows is not None and prefix + key in rows:\n",
        wrong='        if rows is not None and prefix + key in rows and name == "meta":\n',
        run=QUIET_ZONES,
    ),
    Defect(
        "group-follower-reads-locally",
        "P7",
        "a gateway of a group serves reads before it has the leader's writes",
        "zonegw/group/replica.py",
        right="        if not self.raft.others and self.raft.status.has_applied_own_term():\n",
        wrong="        if not self.raft.is_leader or self.raft.status.has_applied_own_term():\n",
        run=GROUPS,
    ),
    Defect(
        "revoked-share-unsynced",
        "P7",
        "a single gateway doesn't sync the removal of a member, so a crash restores the share",
        "zonegw/sync/refetchable.py",
        right=' not in ("private", "shared") or bool(image["members"])\n',
        wrong=' not in ("private", "shared")\n',
    ),
    Defect(
        "page-cache-ignores-client",
        "P8",
        "the cache of single images is keyed without the client",
        "zonegw/api/cached_pages.py",
        right="        key = identity(request), request.raw_path, variant\n        self._clear_if_outdated()\n",
        wrong="        key = None, request.raw_path, variant\n        self._clear_if_outdated()\n",
    ),
    Defect(
        "members-not-checked",
        "P8",
        "every tenant sees an image whose visibility is `shared`",
        "zonegw/access/visibility.py",
        right='return image["visibility"] == "shared" and project in image["members"]',
        wrong='return image["visibility"] == "shared"',
    ),
    Defect(
        "records-never-sync",
        "P9",
        "the write-ahead file is not synced, so after a power loss every voter finds a loss and none is elected",
        "raftreg/storage/write_ahead.py",
        right="            _sync_data(self._handle)\n",
        wrong="            pass\n",
        run=POWER_LOSS,
    ),
    Defect(
        "checkpoint-never-syncs",
        "P9",
        "checkpoints are not synced, so after a power loss every voter finds a loss and none is elected",
        "raftreg/storage/store.py",
        right="            sync=sync,\n",
        wrong="            sync=False,\n",
        run=POWER_LOSS,
    ),
    Defect(
        "commit-blocks-reads",
        "P9",
        "a gateway's event loop waits for a commit without a limit",
        "zonegw/database/local_store.py",
        right="commit.next_txn.result(COMMIT_WAIT_MAX_S)",
        wrong="commit.next_txn.result()",
        run=HUNG_DISK,
    ),
    Defect(
        "broken-upload-accepted",
        "P10",
        "a gateway takes a broken connection for the end of an upload",
        "zonegw/api/data_transfer.py",
        right="            yield piece\n    except TimeoutError:\n",
        wrong="            yield piece\n    except ConnectionError:\n        return\n    except TimeoutError:\n",
    ),
    Defect(
        "last-copy-released",
        "P12",
        "the registry releases the copy of a rotated backup before its successor has arrived",
        "raftreg/state/servers/standing.py",
        right="    return not _is_wanted(newer, zone) and bool(recovery_points.complete_points(copied))\n",
        wrong="    return True\n",
    ),
    Defect(
        "retention-in-wrong-unit",
        "P12",
        "a retention period in seconds is taken for milliseconds",
        "zonegw/database/replicas.py",
        right="retention.period_s(replica)\n",
        wrong="retention.period_s(replica) // 1000\n",
    ),
    Defect(
        "drain-stops",
        "P13",
        "a gateway never drains again after its link has failed",
        "zonegw/sync/drainer.py",
        right="        if not self._link.up:\n            return False\n",
        wrong="        if not self._link.up:\n"
        "            if self._catch_up_to:\n"
        "                await asyncio.Event().wait()\n"
        "            return False\n",
    ),
    Defect(
        "one-write-per-round-trip",
        "P13",
        "a gateway sends its queue one write at a time",
        "zonegw/sync/drainer.py",
        right="self._in_flight.batches, self._in_flight.size.rows)",
        wrong="self._in_flight.batches, 0 if self._in_flight.batches else 1)",
        run=SATELLITE,
    ),
    Defect(
        "cost-grows-with-waiters",
        "P14",
        "each request to the registry formats a debug line about all waiting requests",
        "raftreg/api/admission.py",
        right="        context.served += 1\n",
        wrong="        context.served += 1\n"
        '        logger.debug(str([task.get_stack() for task in __import__("asyncio").all_tasks()]))\n',
        run=OVERLOAD,
    ),
    Defect(
        "feed-skips-a-change",
        "feed",
        "the changefeed leaves out one change in a thousand",
        "raftreg/api/changefeed.py",
        right="        if (self.is_routine and wanted.quiet) or not wanted.wants(self.kind):\n",
        wrong="        if hash(self.whole) % 1000 == 0 or not wanted.wants(self.kind):\n",
    ),
    Defect(
        "zone-misses-updates",
        "feed",
        "a gateway ignores the changefeed's updates of names",
        "zonegw/sync/intake.py",
        right='        is_deleted = change.get("deleted", False)\n'
        "        if is_deleted and self._catalogue.has_successor",
        wrong='        is_deleted = change.get("deleted", False)\n'
        '        if acked is None and change.get("changed") == ["name"]:\n'
        "            return\n"
        "        if is_deleted and self._catalogue.has_successor",
    ),
)
DEFECTS = {defect.name: defect for defect in _ALL}
