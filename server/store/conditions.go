package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below looks for the conditions of a running store that do not follow from its overview. Package health has those that do.

const (
	// checkInterval is the time between two checks, unless a client asks.
	checkInterval = 30 * time.Second
	// proofTimeout limits the proofs that no client waits for.
	proofTimeout = 10 * time.Second
	// probeTimeout limits the test whether a failed storage works again.
	probeTimeout = time.Second
)

// watchConditions registers the store's own checks and proofs, and the given ones. The result ends their conditions.
// It is called before the first client is served. So no promise is made on a part of its evidence.
func (s *Store) watchConditions(ctx context.Context, checks []condition.Check, proofs []Prover) (stop func()) {
	var stops []func()
	for _, p := range append(s.ownProofs(), proofs...) {
		stops = append(stops, s.opts.Conditions.Prove(ctx, p.Promise, p.Subject, p.Run))
	}
	for _, check := range append([]condition.Check{s.checkStorage, s.checkRoom, s.checkMembers, s.checkQuotas, s.checkMistakes}, checks...) {
		stops = append(stops, s.opts.Conditions.Watch(ctx, check))
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// checkRegularly keeps the log and the metric up to date. The first check waits, because a cluster that starts has no leader yet.
func (s *Store) checkRegularly(ctx context.Context, overview *usage.Service) error {
	defer overview.EndConditions()
	for wait.Sleep(ctx, checkInterval) {
		overview.Check(ctx)
		s.opts.Conditions.Ask(ctx, condition.Question{Effort: condition.Light, Within: proofTimeout})
	}
	return nil
}

func planned(name condition.Name, text string, plan remedy.Plan) []condition.Condition {
	return []condition.Condition{{Name: name, Text: text, Plan: plan}}
}

func (s *Store) setup() health.Setup {
	return health.Setup{
		Dirs: s.opts.Storage.Dirs, Self: s.MemberID(), Members: s.Group.Members(),
		Rejoins: s.raft != nil && s.raft.WantedMembers() > 0, Restorer: s.opts.Storage.Restorer, WhyNoLeader: s.whyNoLeader,
	}
}

// placeOf returns the directory that an error is about, or remedy.Database. The error may be nil.
func (s *Store) placeOf(err error) string {
	if len(s.opts.Storage.Dirs) == 0 {
		return remedy.Database
	}
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		for _, dir := range slices.Backward(s.opts.Storage.Dirs) {
			if strings.HasPrefix(failed.Path, dir+"/") {
				return dir
			}
		}
	}
	return strings.Join(s.opts.Storage.Dirs, " or ")
}

// fullestPlace is like placeOf, for a disk that is full.
func (s *Store) fullestPlace() string {
	if len(s.opts.Storage.Dirs) < 2 {
		return s.placeOf(nil)
	}
	free := func(dir string) int64 {
		bytes, _, _ := disk.Room(dir) // a disk that cannot be measured counts as full
		return bytes
	}
	return slices.MinFunc(s.opts.Storage.Dirs, func(a, b string) int { return cmp.Compare(free(a), free(b)) })
}

func diskOf(place string) string {
	if place == remedy.Database {
		return place
	}
	return "the disk of " + place
}

func freeSpace(place string) remedy.Plan {
	return remedy.Do(remedy.FreeSpace(place).Noting("the server needs all of its own files"))
}

// freeOrReclaim is for a disk that has room for a compaction.
func freeOrReclaim(place string) remedy.Plan {
	return freeSpace(place).Or(health.Reclaim("the store itself fills that disk"))
}

// StalledStart returns the condition of a server that repeats its first write. No check runs before that write is done.
func StalledStart() condition.Condition {
	const text = "the first write to the disk has timed out, so the server cannot start yet"
	return condition.Condition{Name: condition.StorageFailing, Text: text}
}

func (s *Store) checkStorage(ctx context.Context) []condition.Condition {
	if found := s.checkHang(); found != nil { // first, because the other tests would hang too
		return found
	}
	if found := s.checkPaths(ctx); found != nil {
		return found
	}
	if found := s.checkDatabase(ctx); found != nil {
		return found
	}
	if found := s.checkInterceptor(ctx); found != nil {
		return found
	}
	if s.raft != nil {
		if err := s.raft.ReadFailure(); err != nil {
			return planned(condition.StorageFailing, err.Error(), nil)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := s.healthy(ctx)
	if err != nil {
		err = s.failure() // the probe may only have run out of time
	}
	place := s.placeOf(err)
	switch {
	case errors.Is(err, disk.ErrReserve):
		place = s.fullestPlace()
		return planned(condition.DiskFull, diskOf(place)+" is full", freeOrReclaim(place))
	case errors.Is(err, drivers.ErrNoSpace):
		place = s.fullestPlace()
		return planned(condition.DiskFull, diskOf(place)+" is full", freeSpace(place))
	case err == nil, errors.Is(err, drivers.ErrDiverged) && s.opts.Conditions.Holds(condition.WritesLost):
		return nil
	case place == remedy.Database && s.opts.Storage.Diagnose != nil:
		return s.databaseFails(err)
	}
	text := diskOf(place) + " fails: " + etcdv3.Explain(err)
	if errno, ok := errors.AsType[syscall.Errno](err); ok && s.raft != nil {
		text += " (" + errno.Error() + ")"
	}
	if errors.Is(err, fs.ErrPermission) {
		return planned(condition.StorageFailing, text, remedy.Do(permit(err, s.opts.Storage.Dirs)...))
	}
	return planned(condition.StorageFailing, text, nil)
}

// checkHang answers from memory.
func (s *Store) checkHang() []condition.Condition {
	if s.raft == nil || errors.Is(s.diskFailure(), drivers.ErrNoSpace) { // a member that waits for room also counts as stalled
		return nil
	}
	if wait.Closed(s.raft.Halted()) || s.Data.Durability().Syncing > s.Settings.RequestTimeout() {
		return planned(condition.StorageFailing, "a write to "+diskOf(s.placeOf(nil))+" hangs", nil)
	}
	return nil
}

// checkRoom also records the fullest disk, for the overview. A disk that hangs must not hold that up.
func (s *Store) checkRoom(context.Context) (found []condition.Condition) {
	var fullest *usagepb.Disk
	for _, dir := range s.opts.Storage.Dirs {
		free, total, err := disk.Room(dir)
		if err != nil || total == 0 { // checkStorage reports a directory that is gone
			continue
		}
		if fullest == nil || free < fullest.FreeBytes {
			fullest = &usagepb.Disk{FreeBytes: free, TotalBytes: total}
		}
		if (disk.Space{Free: free, Total: total}).Low() && !errors.Is(s.failure(), drivers.ErrNoSpace) {
			found = planned(condition.DiskLow, fmt.Sprintf("the disk of %s has only %s free", dir, humanize.Bytes(uint64(free))), freeOrReclaim(dir))
		}
	}
	s.disk.Store(fullest)
	return found
}

// checkMembers is for a cluster. A server that leaves a shared database is no longer listed, and the others do not need it.
func (s *Store) checkMembers(context.Context) []condition.Condition {
	if s.raft == nil {
		return nil
	}
	if a := s.raft.Absence(); a.Missing != "" {
		return []condition.Condition{{Name: condition.MemberAway, Text: a.Missing, Plan: a.OfMembers}}
	}
	return nil
}

// MembersAway reports whether a member with a copy of its own is missing, or not connected.
func (s *Store) MembersAway() bool { return len(s.checkMembers(context.Background())) > 0 }

func (s *Store) checkQuotas(context.Context) []condition.Condition {
	return s.fullPrefixes(func(mvcc.Range) bool { return true })
}

func (s *Store) fullPrefixes(selected func(mvcc.Range) bool) []condition.Condition {
	ix := s.Data.Index()
	var fullest string
	var limit mvcc.Quota
	var count int
	var most float64
	for _, q := range ix.Quotas() {
		if q.Exact {
			q.Keys = 0 // its one key always fills that limit
		}
		for use := range ix.QuotaUse(&q) {
			share := quota.Share(&q, use.Bytes, use.Keys)
			if share < health.NearlyFull || !selected(use.Range) {
				continue
			}
			count++
			if share > most {
				fullest, limit, most = use.Range.Start, q, share
			}
		}
	}
	if count == 0 {
		return nil
	}
	text := fmt.Sprintf("%.200q has used %.0f%% of its quota, and writes beyond it fail", fullest, math.Floor(100*most))
	if count > 1 {
		text += fmt.Sprintf(" (%d prefixes are close to their quotas)", count)
	}
	deleting := remedy.If("you can do without some of those keys", remedy.DeleteKeys(fmt.Sprintf("%.200q", fullest))).Losing("those keys")
	return planned(condition.AtQuota, text, remedy.Do(doubling(limit, most)).Or(deleting))
}

// doubling returns the step that makes a quota twice as large as itself, or as its use if that is more. The command replaces all limits.
func doubling(q mvcc.Quota, share float64) remedy.Step {
	factor := 2 * int64(math.Ceil(max(share, 1)))
	words := []string{"keelson", "quota", "set", q.Prefix}
	add := func(wanted bool, flag string) {
		if wanted {
			words = append(words, flag)
		}
	}
	add(q.Each, "--each")
	add(q.Exact, "--exact")
	add(q.Bytes > 0, fmt.Sprint("--bytes=", factor*q.Bytes))
	add(q.Keys > 0, fmt.Sprint("--keys=", factor*q.Keys))
	add(q.WriteRate > 0, fmt.Sprintf("--write-rate=%d/s", q.WriteRate))
	return remedy.Call("raise the quota", words...)
}

// checkMistakes reports one cause at a time, for as long as it lasts and has lately refused a request.
func (s *Store) checkMistakes(context.Context) []condition.Condition {
	if s.mistakes.TooLarge() {
		return []condition.Condition{{
			Name: condition.ClientsRefused,
			Text: fmt.Sprintf("the server refuses ordinary requests as too large, because its limit is only %d bytes", s.Settings.RequestLimit()),
			Plan: remedy.Do(remedy.Set("max-request-bytes", "1572864").Noting("That is etcd's default, in bytes"), remedy.Restart()),
		}}
	}
	ix := s.Data.Index()
	for _, name := range s.mistakes.Strangers() {
		if !ix.AuthEnabled() || ix.User(name) != nil || s.opts.Auth.PlanForUser == nil {
			continue
		}
		if plan := s.opts.Auth.PlanForUser(name); plan != nil {
			text := "the server refuses the client " + human.PrintableName(name) + ", because authentication is on, and no user has the name in its certificate"
			return []condition.Condition{{Name: condition.ClientsRefused, Text: text, Plan: plan}}
		}
	}
	return nil
}

// The code below finds out why a store cannot use a database that others administer.

// obstacleTimeout limits the search for the cause.
const obstacleTimeout = 500 * time.Millisecond

// obstacleFinder is a log in such a database.
type obstacleFinder interface {
	Obstacle(context.Context) (responds bool, _ error)
	Interceptor(context.Context) error
}

// diagnosis is what the last check has found out about the database.
type diagnosis struct {
	responds bool
	// cause is "" if it is unknown.
	cause string
	plan  remedy.Plan
}

// checkDatabase asks the database only if the store has trouble. It leaves a lost connection to no_leader.
func (s *Store) checkDatabase(ctx context.Context) []condition.Condition {
	log, ok := s.log.(obstacleFinder)
	if !ok || s.opts.Storage.Diagnose == nil || s.HasLeader() && s.failure() == nil {
		s.diagnosis.Store(nil)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, obstacleTimeout)
	defer cancel()
	responds, err := log.Obstacle(ctx)
	d := &diagnosis{responds: responds}
	d.cause, d.plan = s.opts.Storage.Diagnose(err)
	if s.diagnosis.Store(d); !responds || d.cause == "" {
		return nil
	}
	return planned(condition.StorageFailing, d.cause+", so writes fail", d.plan)
}

// checkInterceptor looks for a trigger or a rule, but only if the database holds something else than the store has written.
func (s *Store) checkInterceptor(ctx context.Context) []condition.Condition {
	log, ok := s.log.(obstacleFinder)
	err := s.failure()
	astray := errors.Is(err, drivers.ErrConflict) || errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrDiverged) ||
		s.opts.Conditions.Holds(condition.DamagedValue)
	if !ok || s.opts.Storage.Diagnose == nil || !astray {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, obstacleTimeout)
	defer cancel()
	if fault := log.Interceptor(ctx); fault != nil {
		cause, plan := s.opts.Storage.Diagnose(fault)
		return planned(condition.StorageFailing, cause, plan)
	}
	return nil
}

// databaseFails returns the condition for an operation that has failed with err, although checkDatabase has reported nothing.
func (s *Store) databaseFails(err error) []condition.Condition {
	cause, plan := s.opts.Storage.Diagnose(err)
	switch d := s.diagnosis.Load(); {
	case d != nil && !d.responds && !s.HasLeader():
		return nil // no_leader says so
	case d != nil && d.cause != "":
		cause, plan = d.cause, d.plan
	}
	return planned(condition.StorageFailing, "the database fails: "+cmp.Or(cause, etcdv3.Explain(err)), plan)
}

// whyNoLeader implements health.Setup.WhyNoLeader.
func (s *Store) whyNoLeader() (seen string, _ remedy.Plan) {
	switch d := s.diagnosis.Load(); {
	case s.raft != nil:
		a := s.raft.Absence()
		return a.WhyNoLeader, a.OfLeader
	case d == nil:
		return "", nil
	case d.responds:
		return "the database runs, but the server cannot read the store's tables", nil
	default:
		if d.plan == nil { // the catalog's advice is for a cluster
			return d.cause, remedy.Quote("Find out what has changed in the database. See docs/set-up/postgres.md#connect-to-the-database", nil)
		}
		return d.cause, d.plan
	}
}
