package backup

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func newKey(t *testing.T) *age.HybridIdentity {
	t.Helper()
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	return key
}

// TestEncryptedBackup has sizes around those of age's chunks. Each recipient must open the backup alone.
func TestEncryptedBackup(t *testing.T) {
	a, b := newKey(t), newKey(t)
	quantum, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	for recipients, keys := range map[string][]age.Identity{
		a.Recipient().String() + "," + b.Recipient().String(): {a, b}, quantum.Recipient().String(): {quantum},
	} {
		for _, size := range []int{0, 1, ageChunk - 1, ageChunk, ageChunk + 1, 2 * ageChunk} {
			f, content := (&fake{}).with(7, "2026-11-25T02:00:00Z"), strings.Repeat("x", size)
			m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1}, Recipients: []string{recipients}, Now: fixed("2026-11-26T02:00:00Z")}
			made, err := m.Make(t.Context(), snapshotOf(content, 42))
			assert.OK(t, err)
			if all, _ := f.List(t.Context()); len(all) != 1 || all[0] != made.Snapshot || !strings.HasSuffix(made.Name(), "-42.db.age") {
				t.Fatalf("got backups %+v, want only the new one, %+v", all, made)
			}
			for _, key := range keys {
				r, err := age.Decrypt(bytes.NewReader(f.files[made.Name()]), key)
				assert.OK(t, err)
				if got, err := io.ReadAll(r); err != nil || string(got) != content {
					t.Errorf("%d bytes of %d came back: %v", len(got), size, err)
				}
			}
		}
	}
}

func TestFailedEncryptedBackupRemovesNothing(t *testing.T) {
	short := snapshotOf("content", 42)
	short.Size++
	for want, s := range map[error]*Snapshot{destination.ErrShort: short, ErrAltered: snapshotOf("content", 42)} {
		f := (&fake{flip: true}).with(7, "2026-11-25T02:00:00Z")
		m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1}, Recipients: []string{newKey(t).Recipient().String()}, Now: fixed("2026-11-26T02:00:00Z")}
		if _, err := m.Make(t.Context(), s); !errors.Is(err, want) || len(f.has()) != 1 || strings.HasSuffix(f.has()[0], ".age") {
			t.Errorf("got error %v and backups %q, want %v and the old backup", err, f.has(), want)
		}
	}
}

// TestRunnerFindsEncryptedBackup checks that another process's encrypted backup counts for the schedule, unless it is damaged.
func TestRunnerFindsEncryptedBackup(t *testing.T) {
	recipients := []string{newKey(t).Recipient().String()}
	for name, c := range map[string]struct {
		change func([]byte) []byte
		made   int64
	}{
		"whole":     {func(b []byte) []byte { return b }, 0},
		"cut":       {func(b []byte) []byte { return b[:len(b)-100] }, 1},
		"no header": {func(b []byte) []byte { return make([]byte, len(b)) }, 1},
		"empty":     {func([]byte) []byte { return nil }, 1},
	} {
		simtime.Test(t, func(t *testing.T) {
			f := &fake{}
			m := &Maker{Target: f, Cluster: 7, Recipients: recipients, Now: fixed("1999-12-31T23:00:00Z")}
			old, err := m.Make(t.Context(), snapshotOf(strings.Repeat("x", 40*4096+32), 1))
			assert.OK(t, err)
			f.files[old.Name()] = c.change(f.files[old.Name()])
			b := run(t, f, func(o *Options) { o.Recipients, o.Verify = recipients, func(io.Reader) error { return ErrAltered } })
			synctest.Wait()
			if b.asked.Load() != c.made || !b.Stats().Last.Encrypted {
				t.Errorf("%s: %d backups were made, want %d, and an encrypted one as the last: %+v", name, b.asked.Load(), c.made, b.Stats())
			}
			b.stop()
		})
	}
}
