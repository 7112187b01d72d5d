package migrate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"filippo.io/age"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/verify"
)

// openSource returns the store at p as an etcd database file. Stores in other formats are converted to a temporary file.
func (m *migration) openSource(ctx context.Context, p Place) (_ *etcdfile.File, err error) {
	path := m.temp()
	var audit *kinetable.Audit
	switch p.Kind {
	case Snapshot:
		return m.openSnapshot(ctx, p)
	case Backup:
		if m.OpenBackup == nil || p != m.From {
			return nil, noPlace("%v cannot be read here: restore it first", p)
		}
		return m.OpenBackup(ctx)
	case EtcdDir:
		return m.openEtcdDir(p)
	case Endpoint:
		err = m.download(ctx, p, path)
	case KeelsonDir, Datastore:
		err = m.dump(ctx, p, path)
	case Kine:
		audit, err = m.fromKine(ctx, p, path)
	default:
		err = noPlace("%v", p)
	}
	if err != nil {
		return nil, err
	}

	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil || audit == nil {
		return f, err
	}
	if err := confirm(ctx, audit, f); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func (m *migration) openSnapshot(ctx context.Context, p Place) (*etcdfile.File, error) {
	identities := func() ([]age.Identity, error) { return agekeys.Identities(m.IdentityFile) }
	f, err := source.OpenFile(ctx, source.Options{Name: p.Where, Identities: identities, TempDir: m.TempDir})
	if err == nil && !f.Hashed() { // the file is a member's database
		m.noteOtherMembers(f)
	}
	return f, err
}

// openEtcdDir opens and locks the database of a stopped etcd.
func (m *migration) openEtcdDir(p Place) (*etcdfile.File, error) {
	f, err := etcdfile.Open(filepath.Join(p.Where, etcdDatabase), etcdfile.Options{})
	switch {
	case errors.Is(err, etcdfile.ErrInUse):
		return nil, fmt.Errorf("%w: stop the etcd, or give its endpoint, http://… or https://…", err)
	case err != nil:
		return nil, err
	}
	m.noteOtherMembers(f)
	if m.IgnoreWAL {
		return f, nil
	}
	if err := checkWAL(cmp.Or(m.WALDir, filepath.Join(p.Where, etcdWAL)), f); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// checkWAL adds the advice for a migration to the errors of etcdfile.File.CheckWAL.
func checkWAL(dir string, f *etcdfile.File) error {
	_, err := f.CheckWAL(dir)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrNotExist):
		err = fmt.Errorf("%w: %s is missing (see --wal-dir)", etcdfile.ErrBehind, dir)
	}
	return fmt.Errorf("%w: start etcd on it again and stop it with SIGTERM (with etcd 3.4, put a key before the stop), "+
		"or give the endpoint of a member, or accept the loss with --ignore-wal", err)
}

// noteOtherMembers records the loss that one member's database may mean. Nothing in its files shows whether the member has lagged.
func (m *migration) noteOtherMembers(f *etcdfile.File) {
	if n := len(f.Meta().Members); n > 1 {
		m.lost = append(m.lost, fmt.Sprintf("any writes that only other members have: the source is one of %d members. "+
			"To copy everything, give the endpoint of the running cluster", n))
	}
}

// raise closes the file of a source that may have gone back, and returns a copy that is raised and compacted.
func (m *migration) raise(ctx context.Context, f *etcdfile.File) (*etcdfile.File, error) {
	defer f.Close() // it is only read
	meta, path := *f.Meta(), m.temp()
	if m.Reached != nil {
		meta.Revision = max(meta.Revision, m.Reached())
	}
	var now time.Time
	// Members must get the same log, wherever and whenever each reads its copy of the source. They take the clock's floor when they start.
	if !m.toSeveralMembers() && !m.Written {
		now = m.Member.Machine.Now()
		if m.From.Kind == Snapshot {
			from := source.FromFile(f, m.From.Where)
			from.LookBeside(ctx, source.Options{Name: from.Name})
			meta.Revision = from.Reached()
			m.notes = append(m.notes, from.Notes...)
		}
	}
	meta.Revision = lineage.FirstRevision(lineage.CauseRestored, meta.Revision, now)
	if m.Written { // the earlier run has read the clock
		copied, err := m.openSource(ctx, m.To)
		if err != nil {
			return nil, err
		}
		defer copied.Close()
		meta.Revision = max(meta.Revision, copied.Meta().Revision)
	}
	meta.Compact = meta.Revision
	m.notes = append(m.notes, fmt.Sprintf("%s, so its revision %d is raised and compacted: clients list again", m.wentBack, f.Meta().Revision))
	err := etcdfile.WriteFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		err := m.eachLive(ctx, f, func(row *etcdfile.Row, _ *mvccpb.KeyValue) error { return w.Add(*row) })
		return meta.Complete(), cmp.Or(err, w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: meta.Revision}}))
	})
	if err != nil {
		return nil, err
	}
	return etcdfile.Open(path, etcdfile.Options{})
}

// openLog opens a Keelson log for reading.
func (m *migration) openLog(ctx context.Context, p Place) (datastore.Log, error) {
	o := m.member(p)
	if p.Kind == KeelsonDir {
		o.WALDir = m.WALDir
	}
	open := datastore.Open
	// A new target's database has all the data, because no server has run on it yet.
	if m.IgnoreWAL || m.written && p == m.To {
		open = datastore.OpenDatabase
	}
	return open(ctx, o, m.Logger, true)
}

// dump converts a Keelson log into an etcd database file at path.
func (m *migration) dump(ctx context.Context, p Place, path string) (err error) {
	m.Progress("reading", 0, 0)
	log, err := m.openLog(ctx, p)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	isSource := p == m.From // otherwise p is the target, which is only read back
	if isSource && log.Reserved() {
		if !m.IgnoreWAL {
			return drivers.ErrReserved
		}
		m.notes = append(m.notes, "the source has crashed with --sync=relaxed, so clients may have seen higher revisions. Restart every client that watches")
	}
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: m.Logger})
	if err != nil {
		return err
	}
	if isSource && datastore.MayBeStale(log, store.Index()) {
		if err := m.refuseStale(p, len(store.Index().Members()) > 1, log); err != nil {
			return err
		}
	}
	becomesStore := isSource && !m.allowDamage && m.To.Kind != Snapshot // a check copies nothing, and a snapshot keeps the alarm
	if lost := loss.Check(store.Index().Alarms()); lost != nil && becomesStore {
		return fmt.Errorf("%w, and a copy would use the lost revisions again: run keelson datastore accept first", lost)
	}
	if db, ok := log.(interface {
		Home(context.Context) (int64, error)
	}); ok && isSource {
		home, err := db.Home(ctx)
		if err != nil {
			return err
		}
		if recorded := store.Index().Home().Name; recorded != 0 && recorded != home { // a server would raise this store at its start
			m.wentBack = "the database was promoted or restored while no server ran"
		}
	}
	if isSource {
		m.logEnd = store.Index().End
		if err := m.verifyLog(ctx, log); err != nil {
			return err
		}
	}
	term := uint64(max(store.Index().Raised(), 1))
	if l, ok := log.(*raft.Log); ok {
		term = max(term, l.StoredTerm())
	}
	maker := snapshot.New(snapshot.Options{
		Store: store, Dir: m.dir, Logger: m.Logger,
		// The format requires a Raft index. Any value will do, because a restore starts a new Raft log.
		Raft: func() (_, index uint64) { return term, uint64(max(store.Index().End.Position, 1)) },
	})
	return maker.Write(ctx, path)
}

// verifyLog refuses a log that fails "keelson check". The final comparison would miss such damage, because the source and the copy
// would be damaged in the same way. If m.allowDamage is set, verifyLog records the damage and returns nil.
func (m *migration) verifyLog(ctx context.Context, log drivers.Log) error {
	var first verify.Finding
	sum, err := verify.Walk(ctx, log, verify.Options{
		Report:   func(f verify.Finding) { first = cmp.Or(first, f) },
		Progress: func(done, total int64) { m.Progress("looking for damage", done, total) },
	})
	if err != nil || sum.Findings == 0 {
		return err
	}
	err = fmt.Errorf("%w: %v (findings: %d; keelson check lists them). Use a snapshot or another member as the source", drivers.ErrCorrupt, first, sum.Findings)
	if m.allowDamage {
		m.damage = append(m.damage, err.Error())
		return nil
	}
	return err
}

// refuseStale is called if other members or a separate Raft log may have newer data than the source. It returns etcdfile.ErrBehind.
// If Options.IgnoreWAL is set, it adds a note to the plan instead, and returns nil.
func (m *migration) refuseStale(p Place, several bool, log datastore.Log) error {
	there := false
	if l, ok := log.(*raft.Log); ok {
		_, there = l.Identity()
	}
	switch {
	case several && m.IgnoreWAL:
		m.notes = append(m.notes, "the source is the database of a member of a cluster. Its Raft log and the other members may have newer data. To copy everything, give the endpoint of the running cluster")
	case m.IgnoreWAL:
		m.notes = append(m.notes, "the source is a database without its Raft log, which may have newer data. To copy everything, leave out --ignore-wal")
	case !there:
		return fmt.Errorf("%w: %s belongs to a server whose Raft log is in another directory: see --wal-dir. Or accept what the database has with --ignore-wal", etcdfile.ErrBehind, p.Where)
	default:
		return fmt.Errorf("%w: %s belongs to a member of a cluster, and the other members may have newer data. Give the endpoint of a running member, or accept what the database has with --ignore-wal", etcdfile.ErrBehind, p.Where)
	}
	return nil
}

// fromKine converts kine's table into an etcd database file at path. It then reads the table in another way, and returns the audit
// that the file must match.
func (m *migration) fromKine(ctx context.Context, p Place, path string) (audit *kinetable.Audit, err error) {
	db, err := p.openKine(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if err := m.checkTakeover(ctx, p); err != nil {
		return nil, err
	}
	err = db.View(ctx, func(v *kinetable.View) error {
		if err := m.checkKine(ctx, v); err != nil {
			return err
		}
		if left, err := v.Shorten(ctx, m.roomForRows()); err != nil {
			return err
		} else if left != "" {
			m.notes = append(m.notes, left)
		}
		k, meta, err := m.copyKine(ctx, v, path)
		if err != nil {
			return err
		}
		m.lost = append(m.lost, k.Lost()...)
		if compact := k.Whole(); compact > 0 {
			m.lost = append(m.lost, kinetable.Shortened(compact))
			v.CompactTo(compact)
			if err := os.Remove(path); err != nil {
				return err
			}
			if k, meta, err = m.copyKine(ctx, v, path); err != nil {
				return err
			}
		}
		m.notes = append(m.notes, k.Notes(meta)...)
		audit, err = kinetable.AuditTable(ctx, v, m.countRows("reading it the other way", v))
		return err
	})
	return audit, err
}

// roomForRows returns how many bytes of kine's rows a target takes, with room to grow. Members must get the same log, whatever their disks have.
func (m *migration) roomForRows() int64 {
	room := m.quota() / 2
	if m.To.Kind == KeelsonDir && !m.toSeveralMembers() && !m.Written {
		const copies = 6 // the source's and the target's temporary files, and the store, each with pages that may be half empty
		room = min(room, disk.SpaceOf(m.dir).Free/copies, disk.SpaceOf(filepath.Dir(m.To.Where)).Free/copies)
	}
	return room
}

// checkTakeover refuses a table whose rows "keelson kine drop" has removed. It records a loss if the table is only out of date.
func (m *migration) checkTakeover(ctx context.Context, p Place) error {
	if p.Dialect == kinetable.MySQL {
		return nil
	}
	db, err := p.openKine(ctx)
	if err != nil {
		return err
	}
	defer db.Close()
	// Ignore an error: the reading of the table reports damage with better advice, or is allowed to go on.
	var marks kinetable.Marks
	if p.Dialect == kinetable.SQLite {
		marks, _ = db.Marks(ctx)
	}
	switch status, _ := db.Status(ctx); {
	case status.Sealed && status.Phase == kinetable.Free && marks.ID != 0:
		return errors.New("it is sealed, because Keelson runs on it or has not stopped cleanly. Give Keelson's store instead, or run keelson kine release on a copy of the file")
	case status.Dropped:
		return errors.New("its rows were removed by keelson kine drop. Give Keelson's store instead: see docs/advanced/kine.md")
	case status.Phase == kinetable.Owned:
		m.lost = append(m.lost, "Keelson has taken over this table, so it lacks all later writes. To copy them too, give Keelson's store: see docs/advanced/kine.md")
	}
	return nil
}

// checkKine surveys the table, and returns an error for damage. If m.allowDamage is set, the damage is recorded in m.damage and m.hidden instead.
func (m *migration) checkKine(ctx context.Context, v *kinetable.View) error {
	m.Progress("looking for damage", 0, 0)
	err := v.Check(ctx)
	if err == nil || m.allowDamage {
		current := v.State().Current
		if err := v.Survey(ctx, func(id int64) {
			if id%1024 == 0 {
				m.Progress("choosing the rows", id, current)
			}
		}); err != nil {
			return err
		}
	}
	if !m.allowDamage || !errors.Is(err, kinetable.ErrDamaged) {
		return err
	}
	m.damage = append(m.damage, err.Error())
	m.hidden, err = v.Hidden(ctx)
	return err
}

// copyKine converts the table's rows and writes them to a new file.
func (m *migration) copyKine(ctx context.Context, v *kinetable.View, path string) (k *kinetable.Converter, meta *etcdfile.Meta, err error) {
	err = etcdfile.WriteFile(path, func(w *etcdfile.Writer) (_ *etcdfile.Meta, err error) {
		if k, meta, err = kinetable.Convert(ctx, v, w.Add, m.countRows("reading", v)); err != nil {
			return nil, err
		}
		return meta.Complete(), nil
	})
	return k, meta, err
}

// countRows returns a function that reports the progress of a pass over the table.
func (m *migration) countRows(step string, v *kinetable.View) func(*kinetable.Change) {
	var done int64
	return func(*kinetable.Change) {
		if done++; done%progressRows == 0 {
			m.Progress(step, done, v.State().Rows)
		}
	}
}

// v2Timeout limits the request for a running server's version 2 keys.
const v2Timeout = time.Minute

// findV2Keys records the source's keys of etcd's version 2 API as lost. They are not in the database, so no migration copies them.
func (m *migration) findV2Keys(ctx context.Context, meta *etcdfile.Meta) {
	if meta.Version != "" {
		return // etcd 3.6 and Keelson have no such keys
	}
	var keys []string
	var err error
	const unseen = "keys of etcd's version 2 API are not copied, and only the etcd's data directory shows all of them"
	switch p := m.From; {
	case p.Kind == Endpoint:
		if keys, err = m.Client.v2Keys(ctx, m.reached); err != nil {
			m.notes, err = append(m.notes, fmt.Sprintf("%s (%v)", unseen, err)), nil
		}
	case p.Kind == EtcdDir:
		keys, err = etcdfile.V2Keys(filepath.Join(p.Where, filepath.Dir(etcdDatabase)), cmp.Or(m.WALDir, filepath.Join(p.Where, etcdWAL)), time.Now())
	case strings.HasSuffix("/"+p.Where, "/"+etcdDatabase):
		keys, err = etcdfile.V2Keys(filepath.Dir(p.Where), filepath.Join(strings.TrimSuffix(p.Where, etcdDatabase), etcdWAL), time.Now())
	default:
		m.notes = append(m.notes, unseen)
	}
	if err != nil { // the log is damaged; Options.IgnoreWAL or a bare database has let the migration get this far
		m.notes = append(m.notes, fmt.Sprintf("keys of etcd's version 2 API are not copied, and it is unknown whether the source has any (%v)", err))
	}
	if len(keys) > 0 {
		m.lost = append(m.lost, etcdfile.DescribeV2Keys(keys))
	}
}

// v2Keys asks a running etcd for its version 2 keys. etcd does not list the names that begin with an underscore.
func (c Client) v2Keys(ctx context.Context, endpoint string) (keys []string, err error) {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}
	if scheme, socket, _ := strings.Cut(endpoint, "://"); scheme == "unix" || scheme == "unixs" {
		transport.Proxy = nil
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", strings.TrimRight(socket, "/"))
		}
		endpoint = strings.Replace(scheme, "unix", "http", 1) + "://localhost"
	}
	if strings.HasPrefix(endpoint, "https:") {
		if transport.TLSClientConfig, err = c.TLS(); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, v2Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimSuffix(endpoint, "/")+"/v2/keys/?recursive=true", nil)
	if err != nil {
		return nil, err
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var answer struct{ Node v2Node }
	if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil || resp.StatusCode != http.StatusOK || !answer.Node.Dir {
		return nil, fmt.Errorf("the server does not list them: HTTP status %d", resp.StatusCode)
	}
	return slices.Sorted(slices.Values(answer.Node.keys(nil))), nil
}

// v2Node is a key or a directory in an answer of the version 2 API.
type v2Node struct {
	Key   string
	Dir   bool
	Nodes []v2Node
}

func (n v2Node) keys(all []string) []string {
	if !n.Dir {
		return append(all, n.Key)
	}
	for _, child := range n.Nodes {
		all = child.keys(all)
	}
	return all
}
