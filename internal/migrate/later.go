package migrate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// This file finds the writes that a source took after it was read. See "Later writes" in DESIGN.md.

// mayRun reports whether a server may be writing the place while it is read. A data directory is locked meanwhile.
func (p Place) mayRun() bool {
	if p.Kind == Kine && p.Dialect == kinetable.SQLite {
		wal, err := os.Stat(p.Where + "-wal")
		return err == nil && wal.Size() > 0
	}
	return p.Kind == Endpoint || p.Database()
}

// planLaterWrites adds the later writes to the plan's losses. It waits until Options.QuietTime has passed since the source was read.
func (m *migration) planLaterWrites(ctx context.Context, c *Content, read time.Time) error {
	if !m.From.mayRun() {
		return nil
	}
	m.Progress("looking for later writes", 0, 0)
	wait.Sleep(ctx, m.QuietTime-time.Since(read))
	if m.later = m.laterWrites(ctx, c); m.later != "" {
		m.lost = append(m.lost, m.later)
	}
	return ctx.Err()
}

// reportLaterWrites looks at the source again, when the target is complete. It returns ErrLoss unless the caller accepts the loss.
func (m *migration) reportLaterWrites(ctx context.Context, c *Content) error {
	loss := m.laterWrites(ctx, c)
	if loss == "" || loss == m.later || ctx.Err() != nil {
		return ctx.Err()
	}
	if m.Lost != nil {
		m.Lost(loss)
	}
	if m.Accept {
		return nil
	}
	again := "remove it"
	if m.To.Kind == HostedStore {
		again = "add --replace"
	}
	return fmt.Errorf("%w (--yes accepts this): %s. The target is written already, so %s before you run the command again", ErrLoss, loss, again)
}

// laterWrites describes the writes that the copy c lacks, or returns "". A source that cannot be asked may have such writes.
func (m *migration) laterWrites(ctx context.Context, c *Content) string {
	switch revision, err := m.presentRevision(ctx, c); {
	case err != nil:
		return fmt.Sprintf("any writes after revision %d: the source cannot be asked whether its revision has advanced (%v)", c.Revision, etcdclient.PlainError(err))
	case revision > c.Revision:
		return fmt.Sprintf("the writes after revision %d: the source has advanced to revision %d. To copy everything, stop its clients first", c.Revision, revision)
	}
	return ""
}

// presentRevision returns the source's revision. If only keys outside Options.Prefix have changed, it returns the copy's revision.
func (m *migration) presentRevision(ctx context.Context, c *Content) (int64, error) {
	switch m.From.Kind {
	case Endpoint:
		return m.serverRevision(ctx, c)
	case Kine:
		if revision, err := m.kineRevision(ctx); err != nil || revision <= c.Revision || m.Prefix == "" {
			return revision, err
		}
	case KeelsonDir, Datastore:
		if grown, err := m.logHasGrown(ctx); err != nil || !grown {
			return c.Revision, err
		}
	case EtcdDir:
		if m.Prefix == "" {
			return c.Revision, nil // the migration still has the file locked
		}
	default:
		return c.Revision, nil // a snapshot or a backup stands for one moment
	}
	return m.readAgain(ctx, c)
}

func (m *migration) serverRevision(ctx context.Context, c *Content) (int64, error) {
	conn, err := m.Client.dial(ctx, m.From.Where)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	ctx, cancel := etcdclient.WithCeiling(ctx, etcdclient.RevisionTimeout)
	defer cancel()
	r := &pb.RangeRequest{Key: []byte("/"), CountOnly: true, Serializable: m.LostQuorum}
	if m.Prefix != "" {
		r.Key, r.RangeEnd = []byte(m.Prefix), prefixEnd(m.Prefix)
	}
	all, err := pb.NewKVClient(conn).Range(ctx, r)
	if revision := all.GetHeader().GetRevision(); err != nil || revision <= c.Revision || m.Prefix == "" || all.Count != c.Keys {
		return revision, err
	}
	newer, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key: r.Key, RangeEnd: r.RangeEnd, MinModRevision: c.Revision + 1, KeysOnly: true, Limit: 1, Serializable: m.LostQuorum,
	})
	if len(newer.GetKvs()) == 0 {
		return c.Revision, err
	}
	return newer.GetHeader().GetRevision(), nil
}

func (m *migration) kineRevision(ctx context.Context) (revision int64, err error) {
	db, err := m.From.openKine(ctx)
	if err != nil {
		return 0, err
	}
	defer db.Close()
	err = db.View(ctx, func(v *kinetable.View) error {
		revision = v.State().Current
		return nil
	})
	return revision, err
}

// logHasGrown reports whether a Keelson source has new entries. They need not be changes of keys.
func (m *migration) logHasGrown(ctx context.Context) (bool, error) {
	log, err := m.openLog(ctx, m.From)
	if err != nil {
		return false, err
	}
	bounds, err := log.ReadIndex(ctx)
	return bounds.End != m.logEnd, errors.Join(err, log.Close())
}

// readAgain implements presentRevision by reading the whole source.
func (m *migration) readAgain(ctx context.Context, c *Content) (int64, error) {
	dir, err := os.MkdirTemp(m.dir, "")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	f, err := (&migration{Options: m.Options, dir: dir}).openSource(ctx, m.From)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	if m.Prefix == "" {
		return f.Meta().Revision, nil
	}
	var written bool
	live := map[string]bool{} // counted, because a compaction may have removed a delete
	err = changes(ctx, f, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if key := string(kv.Key); strings.HasPrefix(key, m.Prefix) {
			written = written || row.Main > c.Revision
			if live[key] = true; row.Tombstone {
				delete(live, key)
			}
		}
		return nil
	})
	if !written && int64(len(live)) == c.Keys {
		return c.Revision, err
	}
	return f.Meta().Revision, err
}
