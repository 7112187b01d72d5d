package conditions

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// ownMounts gives a server a mount namespace that outlasts its restarts. The result runs a command there.
func (s *server) ownMounts() (run func(words ...string)) {
	holder := exec.CommandContext(s.t.Context(), "unshare", "--map-root-user", "--mount", "sh", "-c", "echo && exec sleep 1h")
	out, err := holder.StdoutPipe()
	assert.OK(s.t, err)
	assert.OK(s.t, holder.Start())
	s.t.Cleanup(func() { _ = holder.Wait() }) // the end of the test has killed it
	_, err = bufio.NewReader(out).ReadByte()
	assert.OK(s.t, err)
	s.Wrapper = []string{"nsenter", "--preserve-credentials", "--user", "--mount", fmt.Sprint("--target=", holder.Process.Pid)}
	return func(words ...string) { paste(s.t, remedy.Words(slices.Concat(s.Wrapper, words)).String()) }
}

var _ = bringsAbout(condition.BackupSameDisk, func(t *testing.T) situation {
	s, other := newServer(t), t.TempDir()
	s.ownMounts()("mount", "-t", "tmpfs", "disk", other)
	s.start(continuous(t.TempDir())...).ready().put("k", 1)
	return situation{server: s, byHand: func() { s.start(continuous(other)...) }}
})

var _ = bringsAbout(condition.BackupUnmounted, startsBeforeItsShare(".", inFstab), startsBeforeItsShare("keelson", mountedByHand))

const inFstab, mountedByHand = true, false

// The power returns, and the NAS is still down. The mount point is empty and writable, and the backup's directory is in it or below it.
func startsBeforeItsShare(below string, listed bool) func(*testing.T) situation {
	return func(t *testing.T) situation {
		s, share, point, fstab := newServer(t), t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "fstab")
		run := s.ownMounts()
		if listed {
			assert.OK(t, os.WriteFile(fstab, []byte(share+" "+point+" none bind 0 0\n"), 0o600))
			run("mount", "--bind", fstab, "/etc/fstab")
		}
		run("mount", "-t", "tmpfs", "nas", share)
		run("mount", "--bind", share, point)
		flags := continuous(filepath.Join(point, below), "--backup-schedule=@every 1h")
		s.start(flags...).ready().awaitStatus(status.sound)
		s.stop()
		run("umount", point)
		s.start(flags...).ready().put("meanwhile", 1)
		st := s.awaitStatus(func(st status) bool { return st.has(condition.BackupUnmounted) })
		left, err := os.ReadDir(point)
		assert.OK(t, err)
		if len(left) > 0 || st.has(condition.BackupLost) {
			t.Errorf("the mount point has %v, and the status is %s", left, st.text)
		}
		return situation{server: s, hands: operator.Hands{remedy.ActionMount: func(step remedy.Step, _ string) {
			if listed {
				run(step.Words...)
			} else {
				run("mount", "--bind", share, step.Target)
			}
		}}}
	}
}

// On Postgres the first server stays in charge.
var _ = bringsAbout(condition.BackupFailing, func(t *testing.T) situation {
	place := t.TempDir()
	flags := continuous(place, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres"))
	leader, s := serve(t, flags...).backedUp(place), newServer(t)
	s.Name = "n1"
	run := s.ownMounts()
	run("mount", "--bind", "-o", "ro", place, place)
	s.start(flags...).ready().awaitMetric(condition.BackupFailing, 1) // nobody has asked for the status
	st := leader.awaitStatus(func(st status) bool { return st.has(condition.BackupFailing) })
	assert.Equal(t, st.Promises[slices.Index(condition.Promises, condition.Restore)].State, condition.Broken)
	return situation{server: s, byHand: func() { run("umount", place) }}
})

var _ = bringsAbout(condition.DatabaseUnsafe, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{Settings: map[string]string{pg.ExcuseFsync: "", "full_page_writes": "off", "synchronous_commit": "off"}})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("k", 1)
	return situation{server: s, hands: operator.Hands{remedy.ActionSetDatabase: func(step remedy.Step, _ string) {
		assert.OK(t, db.Set(t.Context(), step.Target, step.Value))
	}}}
})
