//go:build released

package crash

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// These tests run members of the released version and of this version at the same time. They cover what members tell each other outside
// of Raft, the orders of the operator, and the notes in a data directory.

// raise is the least that a recovery or a restore adds to the revision.
const raise = 1_000_000_000

// bothWays runs a test twice, in parallel. The binary a is the released version and b is this version, and then the reverse.
func bothWays(t *testing.T, test func(t *testing.T, a, b string)) {
	newer := launch.Binary(t, *serverName)
	for name, binaries := range map[string][2]string{"a=old,b=new": {*released, newer}, "a=new,b=old": {newer, *released}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, binaries[0], binaries[1])
		})
	}
}

// newPeers prepares a server with --peers for each binary.
func newPeers(t *testing.T, binaries []string, flags ...string) (members []*server) {
	all := launch.PrepareCluster(t, len(binaries), launch.Options{NoInitialCluster: true, StopTimeout: waitTimeout})
	for i, s := range all {
		s.Binary = binaries[i]
		s.Flags = append([]string{"--peers=" + launch.Peers(all...)}, flags...)
		members = append(members, &server{s})
	}
	return members
}

func launchAll(t *testing.T, members ...*server) {
	t.Helper()
	for _, s := range members {
		assert.OK(t, s.Launch())
	}
}

func killAll(t *testing.T, members ...*server) {
	t.Helper()
	for _, s := range members {
		assert.OK(t, s.Kill())
	}
}

// loseDisks kills servers, and deletes their data.
func loseDisks(t *testing.T, members ...*server) {
	t.Helper()
	killAll(t, members...)
	for _, s := range members {
		assert.OK(t, os.RemoveAll(s.DataDir))
	}
}

// eventually repeats check until it succeeds. It fails at once if the server exits.
func (s *server) eventually(t *testing.T, what string, check func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	assert.OK(t, s.Await(ctx, what+" on "+s.Name, check))
}

// awaitOutput is like awaitLine, but ignores the output of earlier starts.
func (s *server) awaitOutput(t *testing.T, text string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	assert.OK(t, s.AwaitLog(ctx, text))
}

// add writes a new key, and returns the revision. It retries, because the cluster may be changing its leader.
func (e expected) add(t *testing.T, s *server, key string) (revision int64) {
	t.Helper()
	_, client := connect(t, s)
	e[key] = "the value of " + key
	s.eventually(t, "the write of "+key, func(ctx context.Context) error {
		resp, err := client.Put(ctx, key, e[key])
		if err == nil {
			revision = resp.Header.Revision
		}
		return err
	})
	return revision
}

// roster has the IDs of a cluster, and of its members by name.
type roster struct {
	cluster uint64
	members map[string]uint64
}

// awaitVoters waits until each server lists exactly these servers, all as voters of one cluster. Each must have the expected keys.
func (e expected) awaitVoters(t *testing.T, members ...*server) (r roster) {
	t.Helper()
	for _, s := range members {
		_, client := connect(t, s)
		var list *clientv3.MemberListResponse
		s.eventually(t, "the voters and the keys", func(ctx context.Context) (err error) {
			if list, err = client.MemberList(ctx); err != nil {
				return err
			}
			r.members = map[string]uint64{}
			for _, m := range list.Members {
				if !m.IsLearner {
					r.members[m.Name] = m.ID
				}
			}
			if len(list.Members) != len(members) || slices.ContainsFunc(members, func(m *server) bool { return r.members[m.Name] == 0 }) {
				return fmt.Errorf("the members are %v", list.Members)
			}
			return e.compare(ctx, client)
		})
		if r.cluster != 0 && r.cluster != list.Header.ClusterId {
			t.Fatalf("%s is in cluster %x, and %s is in cluster %x", members[0].Name, r.cluster, s.Name, list.Header.ClusterId)
		}
		r.cluster = list.Header.ClusterId
	}
	return r
}

// wantRejoined checks that the cluster is the same, and that exactly the given servers have new IDs.
func (r roster) wantRejoined(t *testing.T, now roster, rejoined ...*server) {
	t.Helper()
	if now.cluster != r.cluster {
		t.Fatalf("the cluster's ID has changed from %x to %x", r.cluster, now.cluster)
	}
	for name, id := range now.members {
		want := slices.ContainsFunc(rejoined, func(s *server) bool { return s.Name == name })
		if got := id != r.members[name]; got != want {
			t.Fatalf("%s has a new ID: %v, want %v", name, got, want)
		}
	}
}

// wantRaised checks that a revision was raised exactly once.
func wantRaised(t *testing.T, revision int64) {
	t.Helper()
	if floor := lineage.RevisionFloor(time.Now()); revision/raise != 1 && (revision > floor || revision < floor-raise) {
		t.Fatalf("the revision is %d, want it raised once: by %d, or to the floor", revision, raise)
	}
}

// wantSetAside checks for the database that a server sets aside. want is nil, or os.ErrNotExist if there must be none.
func (s *server) wantSetAside(t *testing.T, want error) {
	t.Helper()
	if _, err := os.Stat(filepath.Join(s.DataDir, "member.removed", "keelson.db")); !errors.Is(err, want) {
		t.Fatalf("the data that %s has set aside: got %v, want %v", s.Name, err, want)
	}
}

// order repeats "keelson member" with the given binary until the server obeys. A server refuses until it has heard from its peers.
// order returns the server's state, which only --dry-run reports.
func (s *server) order(t *testing.T, binary string, args ...string) (state string) {
	t.Helper()
	var result struct {
		Changed bool
		State   string
	}
	line := slices.Concat([]string{"member"}, args, []string{"--json", "--data-dir=" + s.DataDir})
	s.eventually(t, fmt.Sprint("member ", args), func(ctx context.Context) error {
		out, err := exec.CommandContext(ctx, binary, line...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return json.Unmarshal(out, &result)
	})
	if result.Changed == slices.Contains(args, "--dry-run") {
		t.Fatalf("member %v reports %+v", args, result)
	}
	return result.State
}

// TestVersionsMixedPeers lets a first peer of version a found a cluster, and admit two servers of version b. It then loses its disk,
// and joins through a leader of version b. Finally a member of version b is removed, and this version sets its data aside.
func TestVersionsMixedPeers(t *testing.T) {
	t.Parallel()
	bothWays(t, func(t *testing.T, a, b string) {
		members, e := newPeers(t, []string{a, b, b}), expected{}
		first, last := members[0], members[2]
		launchAll(t, members...)
		founded := e.awaitVoters(t, members...)
		e.add(t, first, "/founded")

		loseDisks(t, first)
		e.add(t, last, "/without the first")
		launchAll(t, first)
		rejoined := e.awaitVoters(t, members...)
		founded.wantRejoined(t, rejoined, first)

		resize := func(size string) {
			cmd := exec.CommandContext(t.Context(), b, "member", "resize", size, "--timeout=1m", "--endpoints="+first.Endpoint)
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Fatalf("keelson member resize %s: %v\n%s", size, err, out)
			}
		}
		const former = `"has_old_data":true`
		resize("2")
		last.awaitOutput(t, former)
		e.add(t, first, "/without the last")

		// No peer runs, so only the data directory can tell this version of the removal.
		killAll(t, members...)
		last.Binary = launch.Binary(t, *serverName)
		launchAll(t, last)
		last.awaitOutput(t, former)
		if strings.Contains(last.Output(), "the server begins again") {
			t.Fatal("the server has missed the note of its removal, and has found the removal only in its log")
		}
		launchAll(t, members[:2]...)
		e.awaitVoters(t, members[:2]...)
		last.wantSetAside(t, os.ErrNotExist)
		resize("3")
		rejoined.wantRejoined(t, e.awaitVoters(t, members...), last)
		last.wantSetAside(t, nil)
	})
}

// TestVersionsMixedRecovery recovers a member of version a after lost quorum, with the commands of version b. An emptied server of
// version b joins. Another returns with a write that the recovery lacks. It is superseded, and stays so with this version until the
// operator accepts the loss.
func TestVersionsMixedRecovery(t *testing.T) {
	t.Parallel()
	bothWays(t, func(t *testing.T, a, b string) {
		members, e := newPeers(t, []string{b, b, a}), expected{}
		ahead, emptied, survivor := members[0], members[1], members[2]
		launchAll(t, members...)
		e.add(t, ahead, "/kept")
		founded := e.awaitVoters(t, members...)
		assert.OK(t, survivor.terminate())
		expected{}.add(t, ahead, "/lost")
		killAll(t, ahead)
		loseDisks(t, emptied)

		launchAll(t, survivor, emptied)
		survivor.awaitOutput(t, "this server is a member") // a starting server discards the orders that it finds
		wantText(t, survivor.order(t, b, "recover", "--dry-run"), survivor.Name+" has the newest data")
		survivor.order(t, b, "recover") // refused for good if the preview has recovered
		wantRaised(t, e.add(t, survivor, "/recovered"))
		e.awaitVoters(t, emptied, survivor)

		const superseded = `"condition":"superseded"`
		launchAll(t, ahead)
		ahead.awaitOutput(t, superseded)

		// No peer runs, so only the data directory can tell this version that it is superseded.
		killAll(t, members...)
		ahead.Binary = launch.Binary(t, *serverName)
		launchAll(t, ahead)
		ahead.awaitOutput(t, superseded)
		wantText(t, output(t, b, "member", "accept", "--data-dir="+ahead.DataDir), "no peer has a leader")
		launchAll(t, emptied, survivor)
		e.add(t, emptied, "/while superseded")
		wantText(t, ahead.order(t, b, "accept", "--dry-run"), "may have writes that the other history lacks")
		e.awaitVoters(t, emptied, survivor)
		ahead.wantSetAside(t, os.ErrNotExist)

		ahead.order(t, b, "accept")
		founded.wantRejoined(t, e.awaitVoters(t, members...), ahead, emptied)
		ahead.wantSetAside(t, nil)
	})
}

// TestVersionsMixedPair kills each member of a pair in turn, under load. The leader has version a, and makes both pacts. It claims the
// first when its partner is killed. The partner has version b, and claims the second.
func TestVersionsMixedPair(t *testing.T) {
	t.Parallel()
	bothWays(t, func(t *testing.T, a, b string) {
		// The election timeout is long, so that a busy machine causes no failover.
		members, e := newPeers(t, []string{a, b}, "--witness="+t.TempDir(), "--election-timeout=5000"), expected{}
		const whole = ": either member can"
		launchAll(t, members...)
		members[0].awaitOutput(t, whole)
		founded := e.awaitVoters(t, members...)
		acks, check := keepWriting(t, members)
		for i, survivor := range members {
			victim := members[1-i]
			before := acks.Load()
			await.Until(t, "more writes", func() bool { return acks.Load() > before+30 })
			killAll(t, victim)
			e.add(t, survivor, "/without "+victim.Name)
			alone := len(survivor.Output())
			launchAll(t, victim)
			survivor.eventually(t, "a new pact", func(context.Context) error {
				if !strings.Contains(survivor.Output()[alone:]+victim.Output(), whole) {
					return errors.New("neither member has logged one")
				}
				return nil
			})
			founded.wantRejoined(t, e.awaitVoters(t, members...))
		}
		check()
	})
}

// TestVersionsRecoveryOfACopy recovers this version on a copy from before its pair. That fork removes only a placeholder. The partner has
// the released version, and must still give way to it, and then join.
func TestVersionsRecoveryOfACopy(t *testing.T) {
	t.Parallel()
	newer, image := launch.Binary(t, *serverName), t.TempDir()
	members, e := newPeers(t, []string{newer, *released}, "--witness="+t.TempDir(), "--initial-size=1"), expected{}
	first, partner := members[0], members[1]
	resize := func() {
		first.eventually(t, "a pair", func(ctx context.Context) error {
			return exec.CommandContext(ctx, newer, "member", "resize", "2", "--endpoints="+first.Endpoint).Run()
		})
	}
	launchAll(t, members...)
	e.add(t, first, "/kept")
	assert.OK(t, first.terminate())
	assert.OK(t, os.CopyFS(image, os.DirFS(first.DataDir)))
	launchAll(t, first)
	resize()
	first.awaitOutput(t, ": either member can")
	expected{}.add(t, partner, "/lost")
	loseDisks(t, first)
	expected{}.add(t, partner, "/alone")
	killAll(t, partner)
	assert.OK(t, os.CopyFS(first.DataDir, os.DirFS(image)))

	const superseded = `"condition":"superseded"`
	launchAll(t, first)
	first.awaitOutput(t, superseded)
	first.order(t, newer, "recover", "--accept-loss")
	wantRaised(t, e.add(t, first, "/recovered"))
	partner.Flags = append(partner.Flags, "--witness="+filepath.Join(t.TempDir(), "not", "mounted")) // only the fork can stop it
	launchAll(t, partner)
	partner.awaitOutput(t, superseded)
	partner.order(t, *released, "accept")
	resize()
	e.awaitVoters(t, members...)
}

// TestVersionsMixedRestore lets a cluster of version a with --initial-cluster lose all disks. Empty members of both versions agree that
// they are vacant, and restore its backup.
func TestVersionsMixedRestore(t *testing.T) {
	t.Parallel()
	bothWays(t, func(t *testing.T, a, b string) {
		place := t.TempDir()
		members, e := newCluster(t, "--backup-to="+place, "--backup-continuous=10ms", "--restore-if-empty"), expected{}
		for _, s := range members {
			s.Binary = a
		}
		launchAll(t, members...)
		e.awaitVoters(t, members...)
		revision := e.add(t, members[0], "/backed up")
		members[0].awaitBackup(t, place, revision)
		loseDisks(t, members...)

		// While the third member is silent, each version finds a majority only if it understands the other.
		members[1].Binary = b
		members[2].Binary = b
		launchAll(t, members[:2]...)
		for _, s := range members[:2] {
			s.awaitOutput(t, "for members that may have newer data")
		}
		launchAll(t, members[2])
		e.awaitVoters(t, members...)
		wantRaised(t, e.add(t, members[0], "/restored"))
		e.awaitVoters(t, members...)
	})
}

// awaitBackup waits until the continuous backup in a directory has a revision.
func (s *server) awaitBackup(t *testing.T, place string, revision int64) {
	t.Helper()
	s.eventually(t, "the backup", func(context.Context) error {
		out := output(t, s.Binary, "backup", "list", "--json", "--from="+place)
		for line := range strings.Lines(out) {
			var timeline struct {
				Spans []struct{ Last struct{ Revision int64 } }
			}
			_ = json.Unmarshal([]byte(line), &timeline) // the command prints an error until the backup has begun
			for _, span := range timeline.Spans {
				if span.Last.Revision >= revision {
					return nil
				}
			}
		}
		return fmt.Errorf("it lacks revision %d: %s", revision, out)
	})
}
