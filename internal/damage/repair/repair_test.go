package repair

import (
	"bytes"
	"database/sql"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// threeKeys returns a running store with the revisions 2 to 4.
func threeKeys(t *testing.T) *store {
	s := newStore(t)
	for _, name := range []string{"one", "two", "three"} {
		s.put("key-"+name, "value-"+name)
	}
	return s
}

func TestSoundStoreIsLeftAlone(t *testing.T) {
	s := threeKeys(t)
	if _, err := Run(t.Context(), Options{DataDir: s.dir, Apply: true}); !errors.Is(err, drivers.ErrLocked) {
		t.Errorf("with a running server: got %v, want ErrLocked", err)
	}
	s.stop()
	before := fingerprint(s.dir)
	if r, err := s.repair(nil); err != nil || !r.Sound || r.Applied || fingerprint(s.dir) != before {
		t.Errorf("got %+v, %v; want a sound store and no change", r, err)
	}
}

func TestRaftLogOfStoppedServer(t *testing.T) {
	base := threeKeys(t)
	was := must(base.client.Get(t.Context(), "x")).Header
	base.stop()
	for name, c := range map[string]struct {
		damage func(*store)
		loses  bool
	}{
		"a frame":        {func(s *store) { s.ruin(s.segment(), "value-two") }, false},
		"the last frame": {func(s *store) { s.ruin(s.segment(), "value-three") }, false},
		"the first block": {func(s *store) {
			s.edit(s.segment(), func(b []byte) []byte { clear(b[:4096]); return b })
		}, false},
		"without checksums": {func(s *store) {
			db := must(sql.Open("sqlite3", s.database()))
			must(db.Exec(`UPDATE log SET batch = CASE WHEN length(batch) > 8 THEN substr(batch, 9) END; DROP TABLE ledger; PRAGMA user_version=2;
ALTER TABLE head DROP unchecked; ALTER TABLE head DROP reached; ALTER TABLE head DROP digest; ALTER TABLE head DROP sum`))
			assert.OK(s.T, db.Close())
			s.ruin(s.segment(), "value-two")
		}, false},
		"lost": {func(s *store) { assert.OK(s.T, os.RemoveAll(s.raftDir())) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			s := base.clone(t)
			c.damage(s)
			s.wantLoss(s.repaired(nil, ""), c.loses)
			s.want("key-three", "value-three")
			if now := must(s.client.Put(t.Context(), "x", "y")).Header; now.MemberId != was.MemberId || now.ClusterId != was.ClusterId {
				t.Errorf("the server is %v, and was %v", now, was)
			}
		})
	}
}

func TestRaftLogOfKilledServer(t *testing.T) {
	base := threeKeys(t)
	t.Run("one bit", func(t *testing.T) {
		s := base.clone(t)
		s.replace(s.segment(), "value-two", "value-twn")
		s.repaired(nil, "")
		s.want("key-two", "value-two")
		s.want("key-three", "value-three")
	})
	t.Run("shortened, beside other damage", func(t *testing.T) {
		s := base.clone(t)
		s.edit(s.segment(), func(b []byte) []byte { return b[:bytes.Index(b, []byte("value-three"))] })
		s.edit(s.database(), func(b []byte) []byte { clear(b[:100]); return b })
		s.wantLoss(s.repaired(nil, "", "revision 3 is the last certain one"), true)
	})
	t.Run("a frame", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.segment(), "value-two")
		s.wantLoss(s.repaired(nil, "", "revision 2 is the last certain one", `"key-three": the put of revision 4 is dropped`), true)
		s.want("key-one", "value-one")
	})
}

func TestRowsFromRaftLog(t *testing.T) {
	base := threeKeys(t)
	base.stop()
	for name, damage := range map[string]func(*store){
		"value":   func(s *store) { s.ruin(s.database(), "value-two") },
		"meta":    func(s *store) { s.ruin(s.database(), "key-three") },
		"emptied": func(s *store) { assert.OK(s.T, os.Truncate(s.database(), 100)) },
		"missing": func(s *store) { assert.OK(s.T, os.Remove(s.database())) },
	} {
		t.Run(name, func(t *testing.T) {
			s := base.clone(t)
			damage(s)
			s.wantLoss(s.repaired(nil, "", "the Raft log supplies"), false)
		})
	}
}

// TestStructure damages what describes the rows. The Raft log has none of them.
func TestStructure(t *testing.T) {
	base := threeKeys(t)
	for i := range 60 {
		base.put(fmt.Sprint("filler-", i%40), strings.Repeat("x", 700))
	}
	base.del("key-one")
	must(base.client.Compact(t.Context(), base.put("last", "put"), clientv3.WithCompactPhysical()))
	base.age()
	zero := func(page int) func([]byte) []byte {
		return func(b []byte) []byte { clear(b[(page-1)*4096:][:4096]); return b }
	}
	for name, damage := range map[string]func([]byte) []byte{
		"header and schema": zero(1),
		"root":              zero(3),
		"head":              zero(4),
		"ledger":            zero(5),
		"trailer":           func(b []byte) []byte { b[len(b)-1]++; return b },
		"version":           func(b []byte) []byte { b[62] ^= 1; return b },
		"bit of a value":    func(b []byte) []byte { return bytes.ReplaceAll(b, []byte("value-two"), []byte("value-twn")) },
		"bit of a key":      func(b []byte) []byte { return bytes.ReplaceAll(b, []byte("key-two"), []byte("key-twn")) },
	} {
		t.Run(name, func(t *testing.T) {
			s := base.clone(t)
			s.edit(s.database(), damage)
			s.wantLoss(s.repaired(nil, ""), false)
		})
	}
	t.Run("newer", func(t *testing.T) {
		s := base.clone(t)
		s.edit(s.database(), func(b []byte) []byte { b[63] = 8; return b })
		s.wantRefusal(nil, "newer schema")
	})
}

// TestJournal gives the database the journal of a save that has overwritten the page with the rows.
func TestJournal(t *testing.T) {
	base := threeKeys(t)
	base.age()
	interrupt := func(s *store) {
		s.edit(s.database(), func(db []byte) []byte {
			page := db[2*4096:][:4096]
			sum := uint32(0)
			for i := len(page) - 200; i > 0; i -= 200 {
				sum += uint32(page[i])
			}
			header := func(pages byte) []byte {
				h := append([]byte("\xd9\xd5\x05\xf9\x20\xa1\x63\xd7"), 0, 0, 0, pages, 0, 0, 0, 0, 0, 0, 0, byte(len(db)/4096), 0, 0, 2, 0, 0, 0, 16, 0)
				return append(append(h, db[24:28]...), make([]byte, 480)...)
			}
			journal := bytes.Join([][]byte{header(0), header(1), {0, 0, 0, 3}, page, {0, 0, byte(sum >> 8), byte(sum)}}, nil)
			assert.OK(s.T, os.WriteFile(s.database()+"-journal", journal, 0o600))
			page[4]++ // the number of cells
			return db
		})
	}
	t.Run("sound", func(t *testing.T) {
		s := base.clone(t)
		interrupt(s)
		if r := s.repaired(nil, ""); !r.Sound {
			t.Errorf("want a sound store, got %v", r)
		}
	})
	t.Run("no room for a copy", func(t *testing.T) {
		s := base.clone(t)
		interrupt(s)
		t.Setenv("TMPDIR", s.dir+"/missing")
		s.wantRefusal(nil, "TMPDIR")
	})
	t.Run("damaged", func(t *testing.T) {
		s := base.clone(t)
		interrupt(s)
		s.ruin(s.database()+"-journal", "value-two")
		r := s.repaired(nil, "")
		s.wantLoss(r, false)
		must(os.Stat(filepath.Join(r.Kept[0], "keelson.db-journal")))
	})
}

func TestLostValues(t *testing.T) {
	base := newStore(t)
	base.put("key", "the-first-value")
	early := base.snapshot()
	second := base.put("key", "the-second-value")
	base.put("other", "value")
	late := base.snapshot()
	base.age()
	damaged := func(t *testing.T, text string) *store {
		s := base.clone(t)
		s.ruin(s.database(), text)
		return s
	}
	t.Run("current", func(t *testing.T) {
		s := damaged(t, "the-second-value")
		s.wantLoss(s.repaired(nil, "", "The key is deleted"), true)
		s.want("key", "")
	})
	t.Run("current, in the snapshot", func(t *testing.T) {
		s := damaged(t, "the-second-value")
		s.wantLoss(s.repaired(late, "", "taken from the snapshot"), false)
	})
	t.Run("current, with an older snapshot", func(t *testing.T) {
		s := damaged(t, "the-second-value")
		s.wantLoss(s.repaired(early, "", "goes back"), true)
		s.want("key", "the-first-value")
	})
	t.Run("old", func(t *testing.T) {
		s := damaged(t, "the-first-value")
		if r := s.repaired(nil, "", "old value of revision 2"); r.Store.Compact != second || r.Store.Revision != second+1 {
			t.Errorf("got %+v, want a compaction at %d and the same revision", r.Store, second)
		}
	})
	t.Run("snapshot of another store", func(t *testing.T) {
		other := newStore(t)
		other.put("key", "the-FIRST-value")
		other.put("key", "the-SECOND-value")
		damaged(t, "the-second-value").wantRefusal(other.snapshot(), "another store")
	})
}

func TestFreedValueIsNoLoss(t *testing.T) {
	s := newStore(t)
	s.put("key", "the-first-value")
	rev := s.put("key", "the-second-value")
	s.age()
	// Append the compaction directly, so that no scrub follows it.
	assert.OK(t, os.RemoveAll(s.raftDir()))
	db := must(sqlite.Open(t.Context(), sqlite.Options{Path: s.database()}))
	assert.OK(t, db.Append(t.Context(), db.Bounds().End, &drivers.Batch{Entries: []drivers.Entry{{Kind: 5, Meta: []byte{byte(rev)}}}}))
	assert.OK(t, db.Close())
	s.ruin(s.database(), "the-first-value")
	s.wantLoss(s.repaired(nil, "", "already freed"), false)
}

func TestLostMeta(t *testing.T) {
	base := threeKeys(t)
	lease := must(base.client.Grant(t.Context(), 0x3fff)).ID
	base.put("leased", "value", clientv3.WithLease(lease))
	from := base.snapshot()
	base.age()
	t.Run("alone", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), "key-two")
		s.wantLoss(s.repaired(nil, "", "Keys changed there, at revision 3."), true)
	})
	t.Run("in the snapshot", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), "key-two")
		s.wantLoss(s.repaired(from, "", "the snapshot supplies 1 row"), false)
	})
	t.Run("with a lease", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), "key-three")
		s.ruin(s.database(), string(binary.AppendUvarint(binary.AppendUvarint(nil, uint64(lease)), 0x3fff))) // its ID and TTL
		s.wantLoss(s.repaired(from, "", `"key-three": it gets the snapshot's value`, `"leased": it is deleted`), true)
		s.want("key-three", "value-three")
	})
}

// The continuous backup still has the lost entry. So it must not go on as if the store had that entry too.
func TestBackupEqualsTheStoreAfterALoss(t *testing.T) {
	place := t.TempDir()
	s := newStore(t, "--backup-to", place, "--backup-continuous=10ms")
	nt.AwaitBackup(t, place, 1)
	s.put("key-one", "value")
	s.put("key-two", "value")
	s.put("key-three", "value")
	s.age()
	s.ruin(s.database(), "key-two")
	s.wantLoss(s.repaired(nil, ""), true)
	now, rev := s.current()
	v := must(nt.AwaitBackup(t, place, rev).Open(t.Context(), archive.OpenOptions{}))
	defer v.Close()
	if keys := must(v.Index(t.Context())).Keys(); keys != int64(len(now)) {
		t.Errorf("the backup has %d keys at revision %d, and the store has %d", keys, rev, len(now))
	}
}

func TestLossNeverOpensTheStore(t *testing.T) {
	base := threeKeys(t)
	nt.Users(t, base.node.Address(), "alice")
	base.client = nt.ClientAs(t, "root", base.node.Address())
	from, tokenKey := base.snapshot(), string(base.node.Data.Index().TokenKey())
	rootPassword := string(base.node.Data.Index().User("root").Password)
	must(base.client.UserChangePassword(t.Context(), "alice", "changed"))
	newPassword := string(base.node.Data.Index().User("alice").Password)
	base.put("alice/key", "value")
	base.age()
	wantClosed := func(s *store) {
		if _, err := nt.ClientAs(s.T, "", s.node.Address()).Get(s.Context(), "key-one"); err == nil {
			s.Error("a client without a login can read")
		}
	}
	t.Run("switch", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), tokenKey)
		s.repaired(nil, "root", "authentication is turned on")
		wantClosed(s)
	})
	t.Run("password", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), newPassword)
		s.repaired(nil, "root", `user "alice" loses the roles alice`)
		if _, err := nt.ClientAs(t, "alice", s.node.Address()).Get(t.Context(), "alice/key"); err == nil {
			t.Error("the old password gives access")
		}
	})
	t.Run("root", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.database(), rootPassword)
		s.wantRefusal(nil, "the user root is lost")
		s.repaired(from, "root", "root is taken from the snapshot")
		wantClosed(s)
	})
}

func TestSelfManagedMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		site := nt.NewSite(t, 3).Found()
		site.Put(0, "first")
		site.Stop(0)
		s := &store{T: t, dir: site.Dir[0]}
		assert.OK(t, os.RemoveAll(s.raftDir()))
		s.wantRefusal(nil, "It then rejoins by itself", "the setting force-new-cluster")
		site.Empty(0)
		site.Start(0)
		site.WantKeys("first", 0)
	})
}

func TestMember(t *testing.T) {
	members := nt.NewMembers(t, 2)
	nodes, stops := members.Start(t)
	must(nt.ClientAs(t, "", nodes[0].Address()).Put(t.Context(), "key", "the-value"))
	stops[0]()
	base := &store{T: t, dir: must(members.Options(0, "new")).DataDir}
	t.Run("Raft log", func(t *testing.T) {
		s := base.clone(t)
		s.ruin(s.segment(), "the-value")
		s.wantRefusal(nil, "etcdctl member remove", "--name "+members.Names[0]+" --force-new-cluster")
		assert.OK(t, os.RemoveAll(s.raftDir()))
		s.wantRefusal(nil, "etcdctl member remove")
	})
	base.ruin(base.database(), "the-value")
	raftLog := fingerprint(base.raftDir())
	r, err := base.repair(nil)
	assert.OK(t, err)
	if base.wantLoss(r, false); fingerprint(base.raftDir()) != raftLog {
		t.Error("the member's Raft log has changed")
	}
	n, _ := members.StartOne(t, 0)
	nt.AwaitReady(t, n)
	if got := must(nt.ClientAs(t, "", n.Address()).Get(t.Context(), "key")).Kvs; len(got) != 1 || string(got[0].Value) != "the-value" {
		t.Errorf("the member has %v", got)
	}
}

func TestRaftLogOfAnotherStore(t *testing.T) {
	s, other := threeKeys(t), threeKeys(t)
	s.stop()
	other.stop()
	s.ruin(s.database(), "value-two")
	assert.OK(t, os.RemoveAll(s.raftDir()))
	assert.OK(t, os.Rename(other.raftDir(), s.raftDir()))
	s.wantRefusal(nil, "does not belong")
}

func TestKilledAtEachStep(t *testing.T) {
	base := threeKeys(t)
	base.age()
	base.ruin(base.database(), "value-two")
	damaged, errKilled := must(os.ReadFile(base.database())), errors.New("killed")
	for steps := 1; ; steps++ {
		s, left := base.clone(t), steps
		s.walDir = t.TempDir()
		assert.OK(t, os.Rename(filepath.Join(s.dir, "member", "raft"), s.raftDir()))
		assert.OK(t, os.Chmod(s.database(), 0o640))
		if os.Getuid() == 0 {
			assert.OK(t, os.Chown(s.database(), 1234, 1234))
		}
		owner := must(os.Stat(s.database())).Sys().(*syscall.Stat_t).Uid
		o := Options{DataDir: s.dir, WALDir: s.walDir, Apply: true, stepped: func() error {
			if left--; left == 0 {
				return errKilled
			}
			return nil
		}}
		announced, err := Run(t.Context(), o)
		if err == nil && steps > 4 {
			return
		}
		if !errors.Is(err, errKilled) {
			t.Fatalf("step %d: got %v", steps, err)
		}
		if _, err := s.open(); err == nil || !strings.Contains(err.Error(), "keelson repair --apply") {
			t.Fatalf("step %d: a start gives %v, want a refusal", steps, err)
		}
		if _, err := Run(t.Context(), Options{DataDir: s.dir, Apply: true}); err == nil {
			t.Fatalf("step %d: the repair has ended without its --wal-dir", steps)
		}
		r := must(Run(t.Context(), o))
		if !bytes.Equal(must(os.ReadFile(filepath.Join(r.Kept[0], "keelson.db"))), damaged) || !exists(filepath.Join(r.Kept[1], "raft")) {
			t.Errorf("step %d: the old files are not in %v", steps, r.Kept)
		}
		if info := must(os.Stat(s.database())); info.Mode() != 0o640 || info.Sys().(*syscall.Stat_t).Uid != owner {
			t.Errorf("step %d: the database has lost its mode or owner", steps)
		}
		s.start("")
		s.compare(announced)
		s.want("key-two", "")
		s.stop()
	}
}

// TestScrubbedRowsStayOut puts pages from before a scrub at the end of the file, and destroys the table's root. The scan of all pages
// then finds the puts of deleted keys, without their tombstones.
func TestScrubbedRowsStayOut(t *testing.T) {
	s := newStore(t)
	for txn := range 50 { // more positions than one page of the ledger has
		var puts []clientv3.Op
		for i := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(txn%2, "/", txn, "/", i), "value"))
		}
		rev := must(s.client.Txn(t.Context()).Then(puts...).Commit()).Header.Revision
		for _, put := range puts[:txn%2*100] {
			s.written[string(put.KeyBytes())] = state{"value", rev}
		}
	}
	s.stop()
	old := must(os.ReadFile(s.database()))
	s.start("")
	must(s.client.Delete(t.Context(), "0/", clientv3.WithPrefix()))
	must(s.client.Compact(t.Context(), s.put("last", "put"), clientv3.WithCompactPhysical()))
	s.age()
	s.edit(s.database(), func(b []byte) []byte {
		clear(b[2*4096:][:4096])
		return append(b[:len(b)/4096*4096], old[5*4096:len(old)/4096*4096]...)
	})
	s.wantLoss(s.repaired(nil, ""), false)
	if r := s.node.Data.Index().Keys(); r != 2501 {
		t.Errorf("the store has %d keys, want 2501", r)
	}
}

// TestPutWithoutNameProvesNothing loses the entry that has turned authentication on. The last put is from a repair, and has no user's name.
func TestPutWithoutNameProvesNothing(t *testing.T) {
	s := threeKeys(t)
	from := s.snapshot()
	s.put("key-two", "the-second-value")
	nt.Users(t, s.node.Address())
	tokenKey := string(s.node.Data.Index().TokenKey())
	s.age()
	s.ruin(s.database(), "the-second-value")
	s.repaired(from, "root", "goes back")
	s.written, _ = s.current()
	s.age()
	s.ruin(s.database(), tokenKey)
	if r, err := s.repair(nil); err != nil || !r.Store.AuthEnabled {
		t.Errorf("got %v and %+v, want authentication on:\n%v", err, r.Store, r)
	}
}

// TestRootAndSwitchLostTogether leaves only another user as a trace of authentication.
func TestRootAndSwitchLostTogether(t *testing.T) {
	s := threeKeys(t)
	nt.Users(t, s.node.Address(), "alice")
	ix := s.node.Data.Index()
	s.age()
	s.ruin(s.database(), string(ix.TokenKey()))
	s.ruin(s.database(), string(ix.User("root").Password))
	s.wantRefusal(nil, "the user root is lost")
}

func TestEmptyValueCannotBeLost(t *testing.T) {
	s := threeKeys(t)
	s.put("key-empty", "")
	s.age()
	db := must(sqlite.Salvage(t.Context(), s.database()))
	assert.OK(t, db.Close())
	for _, row := range db.Rows {
		if bytes.Contains(row.Meta, []byte("key-empty")) {
			damaged := stored(&row, nil)
			damaged.Sums ^= 0xffff
			if meta, _ := damaged.Sound(); !meta { // that half is the meta's checksum
				damaged.Sums = row.Sums ^ 0xffff<<32
			}
			s.replace(s.database(), string(binary.BigEndian.AppendUint64(nil, row.Sums)), string(binary.BigEndian.AppendUint64(nil, damaged.Sums)))
		}
	}
	s.wantLoss(s.repaired(nil, ""), false)
	if now, _ := s.current(); now["key-empty"].rev == 0 {
		t.Error("the key is gone")
	}
}

// TestDeletionMustFitAGap gives a snapshot from a history that the store has left, as after a restore.
func TestDeletionMustFitAGap(t *testing.T) {
	left := threeKeys(t)
	s := left.clone(t)
	left.del("key-one")
	from := left.snapshot()
	s.start("")
	s.del("key-two")
	for _, key := range []string{"key-before", "key-lost", "key-after"} {
		s.put(key, "value")
	}
	s.age()
	s.ruin(s.database(), "key-lost")
	s.repaired(from, "")
	s.want("key-one", "value-one")
}

func TestLostDeletion(t *testing.T) {
	s := threeKeys(t)
	s.del("key-one")
	must(s.client.Grant(t.Context(), 1000)) // it is lost too, so the snapshot cannot supply the rows
	from := s.snapshot()
	s.put("key-after", "value")
	s.age()
	db := must(sqlite.Salvage(t.Context(), s.database()))
	assert.OK(t, db.Close())
	for _, row := range db.Rows[len(db.Rows)-3:][:2] {
		s.ruin(s.database(), string(binary.BigEndian.AppendUint64(nil, row.Sums)))
	}
	s.repaired(from, "", "its deletion was lost")
	s.want("key-one", "")
}

// The new database lacks the mark that would make the next start raise the revision.
func TestRepairAfterCrashWithRelaxedWrites(t *testing.T) {
	running := threeKeys(t)
	from := running.snapshot()
	running.age()
	running.flags = []string{"--sync=relaxed"}
	running.start("")
	s := running.clone(t)
	s.ruin(s.database(), "value-one")
	s.repaired(from, "", "the revision is raised")
	s.want("key-one", "value-one")
	for _, damage := range []func(header []byte){func(h []byte) { clear(h[:100]) }, func(h []byte) { h[63] ^= 1 }} {
		s = running.clone(t)
		s.edit(s.database(), func(b []byte) []byte { damage(b); return b })
		s.repaired(nil, "", "the revision is raised")
	}
}
