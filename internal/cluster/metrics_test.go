package cluster_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// expectFamilies checks that page has every etcd metric that Keelson supports.
func expectFamilies(t *testing.T, page map[string]float64) {
	t.Helper()
	table, err := os.ReadFile("../../server/metrics/testdata/etcd.txt")
	if err != nil {
		t.Fatal(err)
	}
	// As in etcd, these metrics appear only after their first event.
	late := map[string]bool{
		"etcd_debugging_server_alarms": true, "etcd_server_client_requests_total": true, "etcd_server_learner_promote_failures": true,
		"grpc_server_handling_seconds": true, "promhttp_metric_handler_requests_total": true,
		"etcd_server_apply_duration_seconds": true, // only the leader records this metric
	}
	for line := range strings.Lines(string(table)) {
		parts := strings.Fields(line)
		if len(parts) < 3 || parts[0] == "#" || strings.HasPrefix(parts[2], "absent") || late[parts[0]] {
			continue
		}
		has := false
		for name := range page {
			name, _, _ = strings.Cut(name, "{")
			has = has || name == parts[0] || parts[1] != "gauge" && parts[1] != "counter" && name == parts[0]+"_count"
		}
		if !has {
			t.Errorf("%s is missing", parts[0])
		}
	}
}

func TestClusterMetrics(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		nodes, stops := newMembers(t, 3).Start(t)
		leader := -1
		await.Until(t, "a leader", func() bool {
			for i, n := range nodes {
				if n.Group.InCharge() {
					leader = i
				}
			}
			return leader >= 0
		})
		follower, third := (leader+1)%3, (leader+2)%3
		id := func(i int) string { c := clusterOf(nodes[i]).Self(); return fmt.Sprintf("%x", c.Member) }

		kv := pb.NewKVClient(nodes[follower].Client(t))
		const puts = 10
		for i := range puts {
			if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i), Value: make([]byte, 1<<16)}); err != nil {
				t.Fatal(err)
			}
		}
		// Wait until each member has committed to its database, and has measured the round-trip time to the other members.
		for i, n := range nodes {
			await.Until(t, "the metrics of commits, puts and round trips", func() bool {
				page := n.Page(t)
				ok := page["etcd_disk_backend_commit_duration_seconds_count"] > 0 && page["etcd_mvcc_put_total"] == puts
				for j := range nodes {
					ok = ok && (i == j || page[`etcd_network_peer_round_trip_time_seconds_count{To="`+id(j)+`"}`] > 0)
				}
				return ok
			})
		}
		const put = `{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`
		for i, n := range nodes {
			page := n.Page(t)
			expectFamilies(t, page)
			want := map[string]float64{
				"etcd_server_has_leader": 1, "etcd_server_is_leader": 0, "etcd_server_is_learner": 0, "etcd_server_proposals_pending": 0,
				"etcd_server_snapshot_apply_in_progress_total": 0, "grpc_server_started_total" + put: 0,
			}
			if i == leader {
				want["etcd_server_is_leader"] = 1
			}
			if i == follower {
				want["grpc_server_started_total"+put] = puts // a forwarded put is counted by this follower, not by the leader
			}
			for j := range nodes {
				local := fmt.Sprintf(`{Local="%s",Remote="%s"}`, id(i), id(j))
				want["etcd_network_known_peers"+local] = 1
				if i != j {
					want["etcd_network_active_peers"+local] = 1
					want["etcd_network_disconnected_peers_total"+local] = 0
					want[`etcd_network_snapshot_send_success{To="`+id(j)+`"}`] = 0
					for _, name := range []string{`sent_bytes_total{To="`, `received_bytes_total{From="`} {
						if page["etcd_network_peer_"+name+id(j)+`"}`] == 0 {
							t.Errorf("member %d: no %s%s", i, name, id(j))
						}
					}
				}
			}
			if i == leader {
				want[`etcd_server_apply_duration_seconds_count{op="Put",success="true",version="v3"}`] = puts
			}
			nt.AwaitSamples(t, n.Address(), want)
			if got := page["etcd_disk_wal_write_bytes_total"]; got < puts<<16 {
				t.Errorf("member %d has written %v bytes to its Raft log", i, got)
			}
			for _, name := range []string{
				"etcd_disk_wal_fsync_duration_seconds_count", "etcd_server_leader_changes_seen_total", "etcd_server_proposals_applied_total",
			} {
				if page[name] == 0 {
					t.Errorf("member %d: %s is 0", i, name)
				}
			}
			if page["etcd_server_proposals_committed_total"] < page["etcd_server_proposals_applied_total"] {
				t.Errorf("member %d has applied what is not committed", i)
			}
		}
		// All values went from the follower to the leader, and from the leader to the third member.
		for from, to := range map[int]int{follower: leader, leader: third} {
			// The sender counts after its write, so the receiver may be first.
			await.Until(t, fmt.Sprintf("member %d to count the bytes for member %d", from, to), func() bool {
				return nodes[from].Page(t)[`etcd_network_peer_sent_bytes_total{To="`+id(to)+`"}`] >= puts<<16
			})
			if got := nodes[to].Page(t)[`etcd_network_peer_received_bytes_total{From="`+id(from)+`"}`]; got < puts<<16 {
				t.Errorf("member %d has received %v bytes from member %d", to, got, from)
			}
		}
		// The Raft log is synced for every write. The database is committed less often.
		page := nodes[third].Page(t)
		if page["etcd_disk_wal_fsync_duration_seconds_count"] <= page["etcd_disk_backend_commit_duration_seconds_count"] {
			t.Error("the database is committed as often as the Raft log is synced")
		}

		changes := nodes[follower].Page(t)["etcd_server_leader_changes_seen_total"]
		stops[leader]()
		gone := id(leader)
		for _, i := range []int{follower, third} {
			await.Until(t, "the metrics to show a leader and the lost peer", func() bool {
				page := nodes[i].Page(t)
				local := fmt.Sprintf(`{Local="%s",Remote="%s"}`, id(i), gone)
				return page["etcd_server_has_leader"] == 1 && page["etcd_network_active_peers"+local] == 0 &&
					page["etcd_network_disconnected_peers_total"+local] > 0 &&
					(page["etcd_server_is_leader"] == 0 || page[`etcd_network_peer_sent_failures_total{To="`+gone+`"}`] > 0)
			})
		}
		// A follower may lose the connection while it still takes the stopped member for the leader.
		await.Until(t, "a change of the leader", func() bool {
			return nodes[follower].Page(t)["etcd_server_leader_changes_seen_total"] > changes
		})
	})
}

// Counters are not reset when a single server grows into a cluster. The count of applied proposals never exceeds Raft's applied index.
func TestMetricsSurviveAddingMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 1)
		nodes, _ := m.Start(t)
		n := nodes[0]
		before := n.Page(t)
		expectAlone := map[string]float64{
			"etcd_server_leader_changes_seen_total": 1, "etcd_server_is_leader": 1, "etcd_server_has_leader": 1,
		}
		for name, want := range expectAlone {
			if before[name] != want {
				t.Errorf("alone: %s is %v, want %v", name, before[name], want)
			}
		}
		if before["etcd_disk_wal_fsync_duration_seconds_count"] == 0 || before["etcd_disk_backend_commit_duration_seconds_count"] == 0 {
			t.Error("a single server has no disk metrics")
		}
		urls := []string{nt.FreeURL(t)}
		if _, err := clusterOf(n).Change(t.Context(), &mvcc.AddMember{
			Member: &pb.Member{ID: 0xbeef, PeerURLs: urls, IsLearner: true}, MaxLearners: 1,
		}); err != nil {
			t.Fatal(err)
		}
		if _, err := n.Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1); err != nil {
			t.Fatal(err)
		}
		self := fmt.Sprintf("%x", n.Store().MemberID())
		await.Until(t, "the metrics of syncs and of the unreachable member", func() bool {
			page := n.Page(t)
			for name := range before {
				if (strings.HasSuffix(name, "_count") || name == "etcd_disk_wal_write_bytes_total") && page[name] < before[name] ||
					name == "etcd_server_leader_changes_seen_total" && page[name] < 1 {
					t.Errorf("%s has fallen from %v to %v", name, before[name], page[name])
				}
			}
			return page["etcd_disk_wal_fsync_duration_seconds_count"] > before["etcd_disk_wal_fsync_duration_seconds_count"] &&
				page[`etcd_network_peer_sent_failures_total{To="beef"}`] > 0 &&
				page[fmt.Sprintf(`etcd_network_active_peers{Local="%s",Remote="beef"}`, self)] == 0
		})
		page := n.Page(t)
		c, _ := clusterOf(n).Log().Counts()
		if page["etcd_server_proposals_applied_total"] > float64(c.Applied) || page["etcd_server_proposals_applied_total"] == 0 {
			t.Errorf("%v applied, Raft says %d", page["etcd_server_proposals_applied_total"], c.Applied)
		}
		if got := page[fmt.Sprintf(`etcd_network_known_peers{Local="%s",Remote="beef"}`, self)]; got != 1 {
			t.Errorf("the added member is known: %v", got)
		}
		if _, err := clusterOf(n).Change(t.Context(), &mvcc.RemoveMember{ID: 0xbeef}); err != nil {
			t.Fatal(err)
		}
		if got, ok := n.Page(t)[fmt.Sprintf(`etcd_network_known_peers{Local="%s",Remote="beef"}`, self)]; got != 0 || !ok {
			t.Errorf("the removed member is known: %v, %v", got, ok)
		}
	})
}

// When a new learner gets a copy of the database, the metrics of both members count the copy. Only the leader counts the promotion.
func TestCopyMetrics(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		one := members{m.First(1)}
		nodes, _ := one.Start(t)
		first := nodes[0]
		cluster := pb.NewClusterClient(first.Client(t))
		added, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: m.Peers[1:], IsLearner: true})
		if err != nil {
			t.Fatal(err)
		}
		promote := &pb.MemberPromoteRequest{ID: added.Member.ID}
		if _, err := cluster.MemberPromote(t.Context(), promote); err == nil {
			t.Fatal("a learner that is not there was promoted")
		}
		joiner, err := m.Open(t, 1, "existing")
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, joiner)
		from, to := fmt.Sprintf("{From=\"%x\"}", first.Store().MemberID()), fmt.Sprintf("{To=\"%x\"}", added.Member.ID)
		await.Until(t, "the metrics of the copy on both members", func() bool {
			page, other := first.Page(t), joiner.Page(t)
			return other["etcd_snap_db_save_total_duration_seconds_count"] > 0 && page["etcd_network_snapshot_send_success"+to] > 0 &&
				page["etcd_network_snapshot_send_total_duration_seconds_count"+to] > 0 &&
				other["etcd_network_snapshot_receive_success"+from] > 0 &&
				other["etcd_network_snapshot_receive_total_duration_seconds_count"+from] > 0
		})
		await.Until(t, "the promotion of the learner", func() bool {
			_, err := cluster.MemberPromote(t.Context(), promote)
			return err == nil
		})
		page := nt.AwaitSamples(t, first.Address(), map[string]float64{
			"etcd_server_learner_promote_successes": 1, "etcd_network_snapshot_send_inflights_total" + to: 0,
		})
		failures := 0.0
		for name, v := range page {
			if strings.HasPrefix(name, "etcd_server_learner_promote_failures{") {
				failures += v
			}
		}
		if failures == 0 {
			t.Error("no promotion has failed")
		}
		if joiner.Page(t)["etcd_server_learner_promote_successes"] != 0 {
			t.Error("the promoted member counted the promotion")
		}
	})
}
