// Package migrate copies a store between etcd, Keelson and kine, running or stopped.
//
// # One intermediate format
//
// Every source is first read as an etcd database file ([etcdfile]). This is etcd's own file, or a temporary file made from a
// running server, a Keelson log or kine's table. The file holds the retained history, leases, alarms, users and roles. With this one
// format in the middle, n kinds of stores need only n readers and n writers.
//
// Before writing, Run examines the file to find the data that the target cannot keep. Afterwards Run compares the target with the file.
//
// # Targets
//
// A target appears only when it is complete. Files and directories are written under a temporary name. Tables are written in a
// transaction or under a temporary name. A Keelson store is written by package restore, as a datastore.Draft.
// Existing data are never overwritten. These rules do not apply if the target is a running server.
// Such a server receives ordinary writes, at new revisions. It must be empty unless Options.Merge is set.
//
// # Proof
//
// As its last step, Run reads the target back and compares its hash with the source's. If the target preserves revisions, the hash covers
// the whole intermediate file. Otherwise the hash covers the data that the target can hold. A conversion from or to kine gets a second,
// independent check: clients must see the same events in the source and in the target.
//
// # kine
//
// kine (see package kinetable) has a row for each change, and the row's id is its revision. kinetable.Converter and toKine describe the
// two conversions.
//
// The package does not log or print. A migration runs in one goroutine. A second goroutine renews the leases of a running target.
package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

// Options configures Run and Check.
type Options struct {
	From, To Place
	// Client is used to connect to a server at From, and TargetClient to a server at To.
	Client, TargetClient Client
	// Member holds the server flags for a Keelson store: name, cluster and datastore password. The flags are used both to create a target
	// and to open a source. Member.DataDir is ignored.
	Member config.Options

	// WALDir is the source server's --wal-dir, if any. It applies if From is a KeelsonDir or an EtcdDir.
	WALDir string

	// Accept lets the migration continue even if some data will be lost.
	Accept bool
	// QuietTime is how long a running source is watched for writes, before the target is written. Without it, a small store may be
	// copied between two writes.
	QuietTime time.Duration
	// DryRun stops the migration before anything is written.
	DryRun bool
	// Written says that an earlier run has written the target, and that no server has used it. Run then only verifies it.
	Written bool
	// IgnoreWAL copies only the source's database, so changes that are only in the write-ahead log are lost.
	// Set IgnoreWAL to accept that loss if the source's server was not stopped cleanly.
	IgnoreWAL bool
	// LostQuorum allows copying from a running server that has no leader. That server's local data may lack acknowledged writes.
	LostQuorum bool
	// Merge allows the target to be a running server that already has keys.
	Merge bool
	// History writes all retained changes to a running server, not only the current keys.
	History bool
	// Renumber assigns new revisions to changes that share a revision. kine allows only one change per revision.
	Renumber bool

	// Prefix limits the source to the live keys with this prefix, and their leases. NewPrefix, if set, replaces it in those keys.
	Prefix, NewPrefix string
	// Host is an administrator's connection to the host of a HostedStore. Replace allows that store to have keys or users.
	Host    grpc.ClientConnInterface
	Replace bool

	// OpenBackup returns the data of a source of the kind Backup. The migration closes the file.
	OpenBackup func(context.Context) (*etcdfile.File, error)
	// Reached is called after OpenBackup. It returns the highest revision that the backup shows. Optional.
	Reached func() int64
	// IdentityFile names a file with secret keys of age. They decrypt an encrypted snapshot.
	IdentityFile string
	// TempDir is the directory for temporary files. The default is os.TempDir.
	TempDir string
	// Plan is called with the plan before anything is written. Optional.
	Plan func(Plan)
	// Lost, if set, is called when a running target grants leases with TTLs that differ from the source's. No key has been written yet.
	// The migration then continues, because Options.Accept covers this loss too.
	// Lost is also called at the end, if the source has taken writes that the plan did not list.
	Lost func(text string)
	// Progress is called repeatedly during each step. total is 0 if it is unknown. Optional.
	Progress func(step string, done, total int64)
	Logger   *slog.Logger
}

var (
	// ErrLoss means that the target cannot keep all data, and the caller has not accepted the loss.
	ErrLoss = errors.New("some data would be lost")
	// ErrNotEmpty means that the target already has data.
	ErrNotEmpty = errors.New("the target is not empty")
	// ErrDiffers means that the copy does not match the source.
	ErrDiffers = errors.New("the target differs from the source")
)

// Plan describes a migration before it starts.
type Plan struct {
	Source Content `json:"source"`
	// Kept describes the data that are copied, and Lost the data that are not. Notes holds other remarks.
	Kept  []string `json:"kept"`
	Lost  []string `json:"lost"`
	Notes []string `json:"notes"`
}

// Proof is the result of the final comparison.
type Proof struct {
	// Of describes the data that the hashes cover.
	Of     string `json:"of"`
	Source Digest `json:"source"`
	Target Digest `json:"target"`
	// HashKV is the result of etcd's HashKV for the target's current revision, or 0 if it was not computed.
	HashKV uint32 `json:"hashkv,omitempty"`
	// Others counts the keys of a running target that are not in the source. They are not compared.
	Others int64 `json:"others,omitempty"`
}

// Digest summarizes the source or the target. A Digest covers only data that both stores can hold.
type Digest struct {
	Revision int64  `json:"revision"`
	Rows     int64  `json:"rows"` // number of changes; for a running target, number of keys
	Keys     int64  `json:"keys"`
	Hash     string `json:"hash"`
}

// migration is the state of one Run or Check.
type migration struct {
	Options
	dir   string // for temporary files
	n     int
	notes []string // remarks on the source
	lost  []string // data already missing from the source

	limit   int64  // the quota of a hosted target, or 0
	reached string // the URL of the running server that sent the snapshot

	logEnd  drivers.End // where the log of a Keelson source ended when it was read
	later   string      // what the plan said of later writes
	written bool        // the target is complete

	// allowDamage makes the migration read a damaged source as far as possible. The two fields below record the damage that was found.
	allowDamage bool
	damage      []string
	hidden      map[int64]bool // revisions missing from a kine source's SQL indexes; older Keelson versions did not copy them
	// wentBack says why the source may lack revisions that clients have seen. It is "" for a source that cannot.
	wentBack string
}

// target is the destination of a migration. Run calls the methods in this order.
type target interface {
	// vacant returns an error if the target already has data.
	vacant(ctx context.Context) error
	// plan records in p which parts of c are kept and which are lost.
	plan(ctx context.Context, c *Content, p *Plan) error
	// write copies f to the target. The write is atomic, unless the target is a running server.
	write(ctx context.Context, f *etcdfile.File, c *Content) error
	// prove reads the target back for the comparison.
	prove(ctx context.Context, f *etcdfile.File, c *Content) (Proof, error)
}

// Run copies a store and verifies the copy. If it returns ErrLoss with a proof, the target is written, but the source has gone on.
func Run(ctx context.Context, o Options) (proof Proof, err error) {
	if o.Progress == nil {
		o.Progress = func(string, int64, int64) {}
	}
	m := &migration{Options: o, written: o.Written}
	if err := o.checkPrefixes(); err != nil {
		return proof, err
	}
	t, err := m.target()
	if err != nil {
		return proof, err
	}
	if !o.Written {
		if err := t.vacant(ctx); err != nil {
			return proof, err
		}
	}
	dir, err := disk.NewScratchDir(o.TempDir, "migrate")
	if err != nil {
		return proof, err
	}
	defer func() { err = errors.Join(err, dir.Remove()) }()
	m.dir = dir.Path
	f, err := m.openFrom(ctx)
	if o.From.Kind == Backup || o.From.Kind == Snapshot { // no file shows whether its store has gone on
		m.wentBack = "the source is a backup or a snapshot"
	}
	if err == nil && m.wentBack != "" && o.To.Kind != Endpoint && o.To.Kind != Snapshot {
		f, err = m.raise(ctx, f)
	}
	if err != nil {
		return proof, fmt.Errorf("read %v: %w", o.From, err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	read := time.Now()
	m.findV2Keys(ctx, f.Meta())
	m.dropQuotas(f.Meta())
	if m.Prefix != "" || !m.toKeelson() {
		f.Meta().Lineage, f.Meta().Owner = nil, nil // the copy is not the same store
	}
	c, err := m.summarize(ctx, "reading the source", f)
	if err != nil {
		return proof, fmt.Errorf("read %v: %w", o.From, err)
	}
	if o.To.Kind != Endpoint {
		c.live = nil // the map is large, and only endpointTarget needs it
	}
	if err := m.planLaterWrites(ctx, c, read); err != nil {
		return proof, err
	}
	if err := m.approvePlan(ctx, t, c); err != nil || o.DryRun {
		return proof, err
	}
	if !o.Written {
		if err := t.write(ctx, f, c); err != nil {
			return proof, fmt.Errorf("write %v: %w", o.To, err)
		}
	}
	m.written = true
	proof, err = t.prove(ctx, f, c)
	switch {
	case err != nil:
		return proof, fmt.Errorf("read %v back: %w", o.To, err)
	case proof.Source != proof.Target:
		return proof, fmt.Errorf("%w: %v", ErrDiffers, o.To)
	}
	return proof, m.reportLaterWrites(ctx, c)
}

// dropQuotas removes the quotas from the source's metadata, unless the target is a new store of Keelson. A snapshot is the way to etcd,
// which would carry the quotas along without enforcing them.
func (m *migration) dropQuotas(meta *etcdfile.Meta) {
	if n := len(meta.Quotas); n > 0 && !m.toKeelson() {
		m.lost = append(m.lost, human.Count(n, "quota")+" by prefix: only a data directory or a database of Keelson keeps quotas")
		meta.Quotas = nil
	}
}

func (m *migration) toKeelson() bool {
	return m.To.Kind == KeelsonDir || m.To.Kind == Datastore || m.To.Kind == HostedStore
}

// quota returns that of a hosted target, or else a server's default.
func (m *migration) quota() int64 {
	usual := config.Default()
	usual.EnsureDefaults()
	return cmp.Or(m.limit, usual.QuotaBackendBytes)
}

// toSeveralMembers reports whether other members get their own copies of the source.
func (m *migration) toSeveralMembers() bool {
	others, _ := m.Member.Others() // the write reports the error
	return m.To.Kind == KeelsonDir && len(others) > 0
}

// approvePlan reports the plan. It returns ErrLoss if the plan has losses that the caller has not accepted.
func (m *migration) approvePlan(ctx context.Context, t target, c *Content) error {
	p := Plan{Source: *c}
	refused := t.plan(ctx, c, &p)
	if refused != nil && !errors.Is(refused, ErrLoss) {
		return refused
	}
	if m.Prefix != "" {
		p.Lost = append(p.Lost, "the history of these keys: the copy is compacted at its revision")
	}
	p.Lost, p.Notes = append(p.Lost, m.lost...), append(p.Notes, m.notes...)
	if m.later == "" && (m.From.Kind == Endpoint || m.From.Kind == Datastore || m.From.Kind == Kine) {
		p.Notes = append(p.Notes, "if the source still runs, stop its clients: what they write from now on is not copied")
	}
	if usual := int64(config.Default().MaxRequestBytes); m.toKeelson() && c.Largest > usual {
		p.Notes = append(p.Notes, fmt.Sprintf("a key has %d bytes with its value, so its server needs a higher --max-request-bytes than the default of %d", c.Largest, usual))
	}
	if quota := m.quota(); m.To.Kind != HostedStore && m.toKeelson() && c.Bytes > quota {
		p.Notes = append(p.Notes, fmt.Sprintf("the keys and their history have %d bytes, so their server needs a higher --quota-backend-bytes than the default of %d", c.Bytes, quota))
	}
	if m.Plan != nil {
		m.Plan(p)
	}
	if refused != nil {
		return refused
	}
	if len(p.Lost) > 0 && !m.Accept && !m.DryRun {
		return fmt.Errorf("%w (--yes accepts this): %s", ErrLoss, strings.Join(p.Lost, "; "))
	}
	return nil
}

func (m *migration) target() (target, error) {
	switch m.To.Kind {
	case Endpoint:
		return &endpointTarget{migration: m}, nil
	case Snapshot:
		return &snapshotTarget{m}, nil
	case KeelsonDir, Datastore:
		return &keelsonTarget{migration: m}, nil
	case HostedStore:
		return &hostedTarget{migration: m}, nil
	case Kine:
		return &kineTarget{migration: m}, nil
	}
	return nil, noPlace("%v cannot be a target: migrate to snapshot:FILE, and make a data directory from it with etcdutl snapshot restore", m.To)
}

// temp returns the path for a new temporary file.
func (m *migration) temp() string {
	m.n++
	return fmt.Sprintf("%s/%d.db", m.dir, m.n)
}

// planLossless fills in the plan for a target that keeps all data.
func (m *migration) planLossless(c *Content, p *Plan) {
	keys := "every key with its value, version, create and mod revision"
	if m.From.Kind == Kine {
		keys = "every key with its value, create and mod revision"
	}
	if m.Prefix == "" && (m.wentBack == "" || c.Compact < c.Revision) {
		p.Kept = append(p.Kept, keys, "the history since the last compaction", "the compact revision and the current revision")
	} else {
		p.Kept = append(p.Kept, keys, "the current revision")
	}
	if len(c.leases) > 0 {
		p.Kept = append(p.Kept, "leases with their IDs and remaining time")
	}
	p.Kept = append(p.Kept, c.authAndAlarms()...)
	if c.quotas > 0 {
		p.Kept = append(p.Kept, "quotas by prefix")
	}
}

func (m *migration) proveLossless(ctx context.Context, c *Content) (Proof, error) {
	proof := Proof{Of: "all revisions, keys and values, leases, alarms, users and roles", Source: c.digest()}
	f, err := m.openSource(ctx, m.To)
	if err != nil {
		return proof, err
	}
	back, err := m.summarize(ctx, "reading the target back", f)
	if err = errors.Join(err, f.Close()); err != nil {
		return proof, err
	}
	proof.Target = back.digest()
	return proof, nil
}

// keelsonTarget is a Keelson data directory, or a Keelson log in a database.
type keelsonTarget struct {
	*migration
	restored restore.Result
}

func (t *keelsonTarget) into() restore.Target {
	return restore.Target{Flags: new(t.member(t.To)), Logger: t.Logger}
}

func (t *keelsonTarget) vacant(ctx context.Context) error {
	switch err := t.into().CheckVacant(ctx); {
	case errors.Is(err, datastore.ErrExists):
		return fmt.Errorf("%w: %v", ErrNotEmpty, t.To)
	case err != nil && t.To.Kind == KeelsonDir:
		return fmt.Errorf("%w: %w", ErrNotEmpty, err)
	default:
		return err
	}
}

func (t *keelsonTarget) plan(_ context.Context, c *Content, p *Plan) error {
	t.planLossless(c, p)
	p.Notes = append(p.Notes, "the cluster's members are not copied: the target has its own")
	return nil
}

func (t *keelsonTarget) write(ctx context.Context, f *etcdfile.File, _ *Content) (err error) {
	steps := map[string]string{restore.StepWrite: "writing", restore.StepReadBack: "reading the copy back"}
	t.restored, err = t.into().Restore(ctx, restore.Request{
		From:         source.FromFile(f, ""),
		AsIs:         true,                                 // the migration has raised the revision, if the source needs that
		Term:         f.Meta().Term + lineage.TermDistance, // the target may have the source's cluster ID
		RaiseAtStart: t.wentBack != "" && t.toSeveralMembers(),
		Progress:     func(step string, done, total int64) { t.Progress(steps[step], done, total) },
	})
	return err
}

func (t *keelsonTarget) prove(ctx context.Context, _ *etcdfile.File, c *Content) (Proof, error) {
	proof, err := t.proveLossless(ctx, c)
	proof.HashKV = t.restored.Hash
	return proof, err
}

// member returns the server options for the Keelson store at p.
func (m *migration) member(p Place) config.Options {
	o := m.Member
	if p.Kind == Datastore {
		o.Datastore = p.Where
		o.DatastoreName = cmp.Or(p.Log, o.DatastoreName)
		o.DatastorePasswordFile = cmp.Or(p.PasswordFile, o.DatastorePasswordFile)
	} else {
		o.DataDir, o.Datastore = p.Where, ""
	}
	return o
}
