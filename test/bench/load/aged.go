package load

import (
	"context"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

// The aged store has 150,000 objects. In an hour at 50 updates a second, every fifth of them has changed six times.
const (
	agedPerSpace = 750
	agedBusy     = 5
	agedPasses   = 6
	agedPage     = 500

	agedSnapshot = "snapshot.db"
)

// agedEach returns the number of objects in a namespace of the aged store.
func (r *Run) agedEach() int { return r.number(agedPerSpace/agedBusy, 1) * agedBusy }

// aged returns the directory of the aged store, with its backup and a snapshot of its last state. All servers of a round share it.
func (r *Run) aged(ctx context.Context) (string, error) {
	dir, _, err := r.once("aged", func(dir string) (Figures, error) {
		r.Log.Info("filling the store to restore", "objects", r.agedEach()*objects.namespaces)
		filler := *r
		filler.Spec.Backup = true
		n, err := filler.start(ctx, dir, known{key: probe})
		if err != nil {
			return nil, err
		}
		if err = n.connectAll(ctx, r.Connections, n.all()); err == nil {
			err = r.age(ctx, n)
		}
		if err == nil {
			err = r.command(ctx, "snapshot", "save", filepath.Join(dir, agedSnapshot), "--endpoints="+n.procs[0].Client)
		}
		_, stopErr := n.stop(ctx)
		return nil, firstError(err, stopErr)
	})
	return dir, err
}

// age creates the objects, and updates the busy ones as fast as it can. The generations count down, because a scan expects generation 0.
func (r *Run) age(ctx context.Context, n *node) error {
	total := r.agedEach() * objects.namespaces
	pass := func(count int, choose func(k int) (index, generation int)) error {
		_, err := r.drive(ctx, n, plan{clients: objectClients, ops: count / objectClients}, func(ctx context.Context, w *worker) error {
			i, generation := choose(w.done*objectClients + w.id)
			_, err := w.client.Put(ctx, objects.key(i), r.Values.at(i, generation, objectSize))
			return err
		})
		if err != nil {
			return err
		}
		return n.compact(ctx)
	}
	// Object i is in row i/namespaces. Every fifth row is busy.
	err := pass(total, func(i int) (int, int) {
		if i/objects.namespaces%agedBusy == 0 {
			return i, agedPasses
		}
		return i, 0
	})
	for generation := agedPasses - 1; generation >= 0 && err == nil; generation-- {
		err = pass(total/agedBusy, func(k int) (int, int) {
			return k/objects.namespaces*agedBusy*objects.namespaces + k%objects.namespaces, generation
		})
	}
	return err
}

// command runs a command of the server's program.
func (r *Run) command(ctx context.Context, args ...string) error {
	_, err := r.commandCost(ctx, args...)
	return err
}

// agedFirst returns a busy object with its last value.
func (r *Run) agedFirst() known { return known{objects.key(0), r.Values.at(0, 0, objectSize)} }

// restoreAged restores the aged store from its backup or from its snapshot. Then a server must have the first namespace.
func restoreAged(ctx context.Context, r *Run) (Figures, error) {
	dir, err := r.aged(ctx)
	if err != nil {
		return nil, err
	}
	source := filepath.Join(dir, agedSnapshot)
	args := []string{"snapshot", "restore", source}
	if r.Spec.Backup {
		source = server.BackupDir(dir)
		args = []string{"restore", "--from=" + source}
	}
	begin := time.Now()
	if err := r.command(ctx, append(args, server.RestoreFlags(r.Dir)...)...); err != nil {
		return nil, err
	}
	took := time.Since(begin)
	plain := *r
	plain.Spec.Backup = false
	n, err := plain.start(ctx, r.Dir, r.agedFirst())
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	s := &scan{values: r.Values, each: r.agedEach(), end: r.agedEach()}
	_, size, err := filesIn(source)
	return Figures{"restore.takes": took.Seconds(), "restore.source": float64(size)},
		firstError(err, s.list(ctx, n.conns[0].Client, objects.namespace(0), 0))
}

// serveAged starts "keelson at" on the aged store's backup, or the server on the store itself.
func (r *Run) serveAged(ctx context.Context) (*node, error) {
	dir, err := r.aged(ctx)
	if err != nil {
		return nil, err
	}
	if r.Spec.Backup {
		return r.timeMachine(ctx, dir, r.agedFirst())
	}
	return r.start(ctx, dir, r.agedFirst())
}

func firstAnswer(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.serveAged(ctx)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	return Figures{"at.serving": n.serving.Sub(n.procs[0].Exec).Seconds()}, nil
}

// listAged lists the aged store once, and checks every value.
func listAged(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.serveAged(ctx)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	s := &scan{values: r.Values, each: r.agedEach(), end: r.agedEach() * objects.namespaces}
	begin := time.Now()
	if err := s.list(ctx, n.conns[0].Client, objects.prefix(), agedPage); err != nil {
		return nil, err
	}
	took := time.Since(begin)
	peak, err := server.ReadPeak(n.procs[0].Pid())
	return Figures{"at-list.takes": took.Seconds(), "at-list.peak": float64(peak)}, err
}
