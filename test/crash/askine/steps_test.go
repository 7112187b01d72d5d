package askine

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// A step is what a fault interrupts.
type step struct {
	name string
	// prepare leaves the site as it is before the step, with the ledger that holds after the step.
	prepare func(*site) outcome
	// run returns when the trap has sprung, or the step is over.
	run func(*round)
}

// outcome has the data that a step puts away.
type outcome struct {
	// isFirst is set if the step makes the site's first store.
	isFirst bool
	// replaced is the data of the store that the step sets aside, if it does.
	replaced *ledger
	// ignored is the data of the file that "kine accept" sets aside. That file wins if the fault comes before the command has any effect.
	ignored *ledger
}

var steps = []step{
	{"update", afterStop, (*round).update},
	{"first start", func(*site) outcome { return outcome{isFirst: true} }, (*round).start},
	{"takeover", underKine, (*round).start},
	{"start after a stop", afterStop, (*round).start},
	{"start after a kill", afterKill, (*round).start},
	{"stop", afterStop, (*round).stop},
	{"restore", fileReplaced, (*round).start},
	{"restore without a store", storeLost, (*round).start},
	{"reset", fileRemoved, (*round).start},
	{"takeover of new writes", kineHasWritten, (*round).start},
	{"accept an old copy", accepting(fileReplaced), (*round).accept},
	{"accept kine's writes", accepting(kineHasWritten), (*round).accept},
}

func underKine(s *site) outcome {
	s.serve(kine).write(80).stop()
	return outcome{isFirst: true}
}

func afterStop(s *site) outcome {
	underKine(s)
	s.serve(keelson).write(20).stop()
	return outcome{}
}

// afterKill leaves a file that lags.
func afterKill(s *site) outcome {
	afterStop(s)
	s.serve(keelson).write(20).kill()
	return outcome{}
}

// fileReplaced puts back a copy that was made while Keelson ran.
func fileReplaced(s *site) outcome {
	afterStop(s)
	v := s.serve(keelson)
	backup, backedUp := s.backUp(), s.clone()
	v.write(20).stop()
	s.putBack(backup)
	replaced := s.clone()
	s.values = backedUp.values // the revision must not go back
	return outcome{replaced: &replaced}
}

func storeLost(s *site) outcome {
	fileReplaced(s)
	assert.OK(s.t, os.RemoveAll(s.store()))
	return outcome{}
}

func fileRemoved(s *site) outcome {
	afterStop(s)
	s.removeFile()
	replaced := s.clone()
	s.ledger = ledger{}
	return outcome{replaced: &replaced}
}

func kineHasWritten(s *site) outcome {
	afterStop(s)
	replaced := s.clone()
	s.serve(kine).write(20).stop()
	return outcome{replaced: &replaced}
}

// accepting prepares a file that would replace the store, for an operator who wants the store.
func accepting(prepare func(*site) outcome) func(*site) outcome {
	return func(s *site) outcome {
		store, file := prepare(s).replaced, s.clone()
		s.ledger = store.clone()
		return outcome{ignored: &file}
	}
}

// A round is one run of a step, in a process that has a trap.
type round struct {
	*server
	trap *trap
	// endLoad ends the writes that run beside the step, if there are any.
	endLoad func()
}

// matters leaves out SQLite's shared memory, and the writes to a store or a file that does not have its name yet.
func matters(c call) bool {
	isDraft := strings.Contains(c.file, ".keelson.new/") || strings.Contains(c.file, ".keelson.empty")
	return !strings.HasSuffix(c.file, "-shm") && (!isDraft || c.name != "pwrite")
}

// await returns true when the step is over, and false when the trap has sprung.
func (r *round) await(what string, isOver func() bool) bool {
	assert.OK(r.site.t, r.Await(await.Context(r.site.t), what, func(context.Context) error {
		if !r.trap.hasSprung() && !isOver() {
			return errors.New("it has not happened")
		}
		return nil
	}))
	r.trap.arm(nil)
	return !r.trap.hasSprung()
}

// start is a step that ends when the server has acknowledged its first writes.
func (r *round) start() {
	r.trap.arm(matters)
	assert.OK(r.site.t, r.Launch())
	if r.await("the start", func() bool { return strings.Contains(r.Output(), "Kine available at") }) {
		r.connect()
		r.check().write(3)
	}
}

// startWithLoad starts the server, and writes until endLoad is called or a write fails.
func (r *round) startWithLoad() {
	t := r.site.t
	assert.OK(t, r.Start(t.Context()))
	r.connect()
	r.check().write(20)
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() {
		var err error
		for pace := time.Tick(10 * time.Millisecond); err == nil; <-pace {
			err = r.site.write(ctx, r.client)
		}
		ended <- err
	}()
	r.endLoad = func() {
		cancel()
		if err := <-ended; errors.Is(err, errWrongResponse) {
			t.Error(err)
		}
	}
}

// update is the first update of the file while clients write. Its last call syncs the store's record of the file.
func (r *round) update() {
	r.startWithLoad()
	record := datadir.KineRecord.In(r.site.store())
	r.trap.arm(func(c call) bool {
		return matters(c) && (c.file == record || !strings.HasPrefix(c.file, r.site.store()))
	})
	r.await("an update of the file", func() bool { return slices.Contains(r.trap.counted(), call{"fdatasync", record}) })
}

func (r *round) stop() {
	r.startWithLoad()
	r.trap.arm(matters)
	assert.OK(r.site.t, r.Signal(syscall.SIGTERM))
	r.awaitExit()
}

func (r *round) accept() {
	r.Syntax, r.Flags = launch.Verbatim, []string{"accept", r.site.endpoint()}
	r.trap.arm(matters)
	assert.OK(r.site.t, r.Launch())
	r.awaitExit()
}

func (r *round) awaitExit() {
	if r.await("the exit", func() bool { return !r.Running() }) && r.ExitCode() != 0 {
		r.site.t.Fatal(r.Err())
	}
}
