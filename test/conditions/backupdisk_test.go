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
	return situation{server: s, choices: map[string]string{"DESTINATION": other}}
})

// The share has the older part of the backup, and the bare mount point has the rest. If either were missing, backup_lost would remain.
var _ = bringsAbout(condition.BackupUnmounted, func(t *testing.T) situation {
	s, share, point, fstab := newServer(t), t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "fstab")
	run := s.ownMounts()
	assert.OK(t, os.WriteFile(fstab, []byte(share+" "+point+" none bind 0 0\n"), 0o600))
	run("mount", "--bind", fstab, "/etc/fstab")
	run("mount", point)
	s.start(continuous(point)...).ready().backedUp(share).awaitStatus(status.sound)
	s.stop()
	run("umount", point)
	s.start(continuous(point)...).ready().backedUp(point)
	st := s.awaitStatus(func(st status) bool { return st.has(condition.BackupLost) && st.has(condition.BackupUnmounted) })
	assert.Equal(t, st.find(condition.BackupLost).Plan[0].Steps[0].Target, string(condition.BackupUnmounted))
	hidden, err := filepath.Glob(point + "/continuous/v1/*/*")
	assert.OK(t, err)
	t.Cleanup(func() {
		_, err := os.Stat(share + hidden[0][len(point):])
		assert.OK(t, err)
	})
	command := func(step remedy.Step, _ string) { run(step.Words...) }
	return situation{server: s, hands: operator.Hands{remedy.ActionRun: command, remedy.ActionMount: command}}
})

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
	return situation{server: s, hands: operator.Hands{remedy.ActionRemount: func(step remedy.Step, machine string) {
		assert.Equal(t, machine, s.Name)
		run("umount", step.Target)
	}}}
})

var _ = bringsAbout(condition.DatabaseUnsafe, func(t *testing.T) situation {
	db := pg.Run(t, pg.Options{Settings: map[string]string{pg.ExcuseFsync: "", "full_page_writes": "off", "synchronous_commit": "off"}})
	s := serve(t, "--datastore="+db.URL("postgres"))
	s.put("k", 1)
	return situation{server: s, hands: operator.Hands{remedy.ActionSetDatabase: func(step remedy.Step, _ string) {
		assert.OK(t, db.Set(t.Context(), step.Target, step.Value))
	}}}
})
