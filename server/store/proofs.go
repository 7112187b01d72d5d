package store

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Prover is a proof with its promise and its subject: the arguments of condition.List.Prove.
type Prover struct {
	Promise condition.Promise
	Subject string
	Run     condition.Proof
}

func (s *Store) ownProofs() []Prover {
	all := []Prover{{condition.Serves, "a commit", s.proveCommit}}
	switch {
	case s.raft != nil:
		all = append(all, Prover{condition.Failover, "the members", s.proveFailover})
	case s.equals.Database() != nil:
		all = append(all, Prover{condition.Failover, "the database", condition.Always(condition.NotShown, "that depends on the database")})
	default:
		all = append(all, Prover{condition.Failover, "the members", condition.Always(condition.NotSetUp, "it has one server")})
	}
	return append(all, s.fileProofs()...)
}

// proveCommit makes the request behind "Serving": a read that a quorum confirms. With full effort, a server that may append also commits
// an entry. If the server has no leader, the overview finds no_leader, which then breaks the promise. The proof does not report that
// condition itself, because it would then outlast the election until the next proof.
func (s *Store) proveCommit(ctx context.Context, effort condition.Effort) condition.Evidence {
	// A read succeeds on a disk that takes no writes, and a write would end a member whose files are gone.
	if found := s.checkStorage(ctx); found != nil {
		return condition.KeptUnless(found...)
	}
	if s.IsLearner() {
		if s.raft.Absence().Founding {
			return condition.KeptUnless(s.checkMembers(ctx)...)
		}
		return condition.Evidence{} // it takes no clients
	}
	err := drivers.ErrNoLeader
	if s.HasLeader() {
		err = s.LinearizableRead(ctx)
	}
	// A relaxed store syncs at its own pace, and notices a stall by itself.
	if err == nil && effort == condition.Full && !s.Settings.Relaxed() && !s.opts.Past && (s.raft == nil || s.raft.InCharge()) {
		_, err = s.Data.Do(ctx, new(mvcc.Barrier), 0)
		err = explainForOperator(err)
	}
	switch {
	case err == nil:
		return condition.KeptUnless()
	case ctx.Err() != nil: // no time is left for checkStorage
		return brokenOrUnknown(s.checkHang(), "no commit was confirmed in time")
	}
	e := brokenOrUnknown(s.checkStorage(ctx), "a request has failed: "+err.Error())
	if errors.Is(err, drivers.ErrDiverged) { // the server refuses all requests until the operator decides
		e.State = condition.Broken
	}
	return e
}

// brokenOrUnknown returns the evidence of a failure that the conditions explain, if there are any.
func brokenOrUnknown(found []condition.Condition, failure string) condition.Evidence {
	if found != nil {
		return condition.KeptUnless(found...)
	}
	return condition.Evidence{State: condition.NotKnown, Text: failure}
}

// proveFailover begins with a commit, because only a write shows that each member's disk works.
func (s *Store) proveFailover(ctx context.Context, effort condition.Effort) condition.Evidence {
	if why := s.raft.Unprotected(); why != "" {
		return condition.Evidence{State: condition.NotSetUp, Text: why}
	}
	if away := s.checkMembers(ctx); away != nil {
		return condition.Evidence{State: condition.NotKnown, Text: away[0].Text} // the check has the condition
	}
	if e := s.proveCommit(ctx, effort); e.State != condition.Kept {
		return e
	}
	return s.raft.ProveFailover(ctx, effort)
}

// Files compares a log's files with what the running server has written. Each method reads more than the one before, and none writes.
// A finding is a datadir.AlteredError, a datadir.StrayError, or an error of the file system.
type Files interface {
	VerifyPaths(context.Context) error
	VerifyEnds(context.Context) error
	VerifyAll(context.Context) error
}

// pathsTimeout limits checkPaths. It takes that long only after another program has touched a large database.
const pathsTimeout = 300 * time.Millisecond

func (s *Store) fileProofs() []Prover {
	switch {
	case s.opts.Storage.Files != nil:
		return []Prover{{condition.Restart, "the data files", s.proveFiles}}
	case s.raft == nil && s.equals.Database() == nil:
		return []Prover{{condition.Restart, "the data", condition.Always(condition.NotSetUp, "it keeps its data in memory")}}
	}
	return []Prover{{condition.Restart, "the tables", s.proveTables}} // the process tests the way to the database
}

// tableChecker is a log in a database that others administer.
type tableChecker interface {
	CheckTables(context.Context) (fault string, _ error)
}

func (s *Store) proveTables(ctx context.Context, effort condition.Effort) condition.Evidence {
	log, ok := s.log.(tableChecker)
	switch {
	case !ok:
		return condition.Evidence{State: condition.NotShown, Text: "that depends on the database"}
	case !s.HasLeader():
		return condition.Evidence{State: condition.NotKnown, Text: "the server cannot use its database"}
	case effort == condition.Light:
		return condition.KeptUnless()
	}
	switch fault, err := log.CheckTables(ctx); {
	case err != nil:
		return condition.Evidence{State: condition.NotKnown, Text: "the tables cannot be checked: " + explainForOperator(err).Error()}
	case fault != "":
		return condition.KeptUnless(planned(condition.RestartUnsafe, fault, remedy.Do(remedy.Execute("that statement")))...)
	}
	return condition.KeptUnless()
}

func (s *Store) proveFiles(ctx context.Context, effort condition.Effort) condition.Evidence {
	verify := s.opts.Storage.Files.VerifyEnds
	if effort == condition.Full {
		verify = s.opts.Storage.Files.VerifyAll
	}
	err := verify(ctx)
	if err == nil {
		return condition.KeptUnless()
	}
	failure := "the check of the data files has not finished"
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		failure = "the data files cannot be read: " + errno.Error()
	}
	return brokenOrUnknown(append(s.altered(err), Obstacle(err, s.opts.Storage.Dirs)...), failure)
}

// checkPaths finds deleted, replaced and truncated files. The driver would notice them only at a write, and a member would then exit.
func (s *Store) checkPaths(ctx context.Context) []condition.Condition {
	if s.opts.Storage.Files == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, pathsTimeout)
	defer cancel()
	err := s.opts.Storage.Files.VerifyPaths(ctx)
	if failed, ok := errors.AsType[*fs.PathError](err); ok && failed.Op == "stat" && Obstacle(err, s.opts.Storage.Dirs) != nil { // each write looks at the path too
		return planned(condition.StorageFailing, "the server cannot reach its files: "+err.Error(), Obstacle(err, s.opts.Storage.Dirs)[0].Plan)
	}
	return s.altered(err)
}

// altered returns the condition for a datadir.AlteredError, and nil for any other error. The server's memory may have the only copy of
// the data, so each way that stops the server has an If.
func (s *Store) altered(err error) []condition.Condition {
	altered, ok := errors.AsType[*datadir.AlteredError](err)
	if !ok {
		return nil
	}
	const snapshot = "keelson-rescue.db"
	save := []string{"keelson", "snapshot", "save", snapshot, "--lost-quorum"}
	putBack := remedy.If("the original still exists, as after a move or an unmount", remedy.PutBack(topmostMissing(altered.Path)))
	setup := s.setup()
	self := slices.IndexFunc(setup.Members, func(m *pb.Member) bool { return m.ID == setup.Self })
	setup.Dirs = slices.DeleteFunc(slices.Clone(setup.Dirs), isMissing)
	var name string
	if self >= 0 {
		name = setup.Members[self].Name
	}
	restore := s.opts.Storage.Restorer.From(snapshot)
	if !stops(restore[0], name) {
		restore = slices.Insert(restore, 0, remedy.Stop()) // keelson restore --local would first ask this server for a snapshot
	}
	if len(setup.Members) > 1 && self >= 0 {
		rescue := remedy.Run("save this member's data before its server stops", append(save, "--local")...)
		plan := putBack
		if setup.Rejoins {
			plan = plan.OrIf("the other members are healthy", setup.Rebuild(setup.Members[self])...)
		}
		plan = plan.OrIf("the healthy members are too few for a quorum", slices.Insert(restore, 0, rescue)...)
		return planned(condition.StorageFailing, err.Error(), plan.Losing("any writes that this member has not received"))
	}
	rescue := remedy.Call("save the data while the server still runs", save...)
	if name != "" { // the restore needs the file there
		rescue = rescue.On(name)
	}
	return []condition.Condition{{
		Name: condition.StorageFailing, Reason: reason.OnlyCopy, Text: err.Error() + ", and only the running server may still have its data",
		Plan: remedy.Do(rescue.Noting("docs/emergencies/damaged.md#if-data-files-are-gone has the next steps")).
			Or(putBack).OrIf("the original is gone", slices.Insert(restore, 0, rescue)...),
	}}
}

// stops reports whether a step stops this server, which has the given name.
func stops(step remedy.Step, name string) bool {
	here := len(step.Machines) == 0 || slices.Contains(step.Machines, name) || slices.Contains(step.Machines, remedy.AllServers)
	return step.Action == remedy.ActionStop && here
}

func isMissing(path string) bool {
	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// topmostMissing returns the highest directory above a path that is gone, or else the path.
func topmostMissing(path string) string {
	path = absolute(path)
	for isMissing(filepath.Dir(path)) {
		path = filepath.Dir(path)
	}
	return path
}

func absolute(path string) string {
	abs, _ := filepath.Abs(path) // fails only without a working directory
	return cmp.Or(abs, path)
}

// Obstacle returns the condition for a stray file, a missing permission or a read-only mount. It returns nil for any other error.
// dirs are the server's own directories.
func Obstacle(err error, dirs []string) []condition.Condition {
	const fails = "the next start would fail: "
	path := remedy.DataDirectory
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		path = absolute(failed.Path)
	}
	switch stray, isStray := errors.AsType[*datadir.StrayError](err); {
	case isStray:
		return planned(condition.RestartUnsafe, err.Error(), remedy.Do(remedy.MoveAway(absolute(stray.Path))))
	case errors.Is(err, fs.ErrPermission):
		return planned(condition.RestartUnsafe, fails+err.Error(), remedy.Do(permit(err, dirs)...))
	case errors.Is(err, syscall.EROFS):
		// Linux also makes a file system read-only to protect it after an error of the disk.
		return planned(condition.RestartUnsafe, fails+err.Error(), remedy.If("the kernel's log shows no errors of that disk", remedy.Remount(path)))
	}
	return nil
}

// permit returns a step for each of the server's directories. Whatever has changed the owner of one has probably changed the others too.
func permit(err error, dirs []string) (steps []remedy.Step) {
	for _, dir := range dirs {
		if dir != "" {
			steps = append(steps, remedy.Permit(absolute(dir), err))
		}
	}
	switch failed, isOfPath := errors.AsType[*fs.PathError](err); {
	case len(steps) > 0:
		return steps
	case isOfPath: // a hosted store does not know its directory
		return []remedy.Step{remedy.PermitFile(remedy.ToWrite, absolute(failed.Path))}
	}
	return []remedy.Step{remedy.PermitFile(remedy.ToWrite, remedy.DataDirectory)}
}
