package load

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

const (
	bigKeys       = 1_000_000
	bigValue      = 128
	bigClients    = 1000
	restartSettle = 5 * time.Second
)

var configmaps = keyspace{resource: "configmaps", namespaces: 100}

// restart starts a server that holds a million keys. It measures the time to the first answer, and then the memory.
// The million keys are written in the first round, and later rounds reuse them.
func restart(ctx context.Context, r *Run) (Figures, error) {
	total, err := r.filled(ctx)
	if err != nil {
		return nil, err
	}
	n, err := r.startBig(ctx, total)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	rss, err := n.settledRSS(ctx, r.time(restartSettle))
	if err != nil {
		return nil, err
	}
	// Verify last, because counting the keys would affect the measurement.
	if err := r.verifyBig(ctx, n, total); err != nil {
		return nil, err
	}
	return Figures{"restart.memory": rss.largest, "restart.anonymous": rss.anonymous, "restart.serving": n.serving.Sub(n.procs[0].Exec).Seconds()}, nil
}

// startBig starts the server on the data in r.Keep, and waits until it answers a read of the last key.
func (r *Run) startBig(ctx context.Context, total int) (*node, error) {
	last := total - 1
	return r.start(ctx, r.keptData(), known{key: configmaps.key(last), value: r.Values.at(last, 0, bigValue)})
}

// verifyBig checks the number of keys that fillBig wrote, and a sample of their values.
func (r *Run) verifyBig(ctx context.Context, n *node, total int) error {
	ws := &writes{keys: configmaps, size: bigValue, clients: bigClients}
	all := &outcome{done: total, least: total / bigClients}
	return ws.verify(ctx, n, r.Values, result{out: all})
}

func (r *Run) keptData() string { return filepath.Join(r.Keep, "data") }

// filled writes the restart load's keys to a store in r.Keep, unless an earlier round has done so. It returns the number of keys.
func (r *Run) filled(ctx context.Context) (int, error) {
	total := r.number(bigKeys/bigClients, 10) * bigClients
	return total, r.fillOnce(ctx, total, r.fillBig)
}

// fillOnce calls fill, unless an earlier round has left that many keys in r.Keep.
func (r *Run) fillOnce(ctx context.Context, total int, fill func(context.Context, int) error) error {
	mark := filepath.Join(r.Keep, "filled")
	data, err := os.ReadFile(mark)
	if err == nil && string(data) == strconv.Itoa(total) {
		return nil
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("look for kept data: %w", err)
	}
	if err := os.RemoveAll(r.keptData()); err != nil {
		return fmt.Errorf("drop half-filled data: %w", err)
	}
	r.Log.Info("putting the keys to restart on", "keys", total, "server", r.Spec.Name)
	if err := fill(ctx, total); err != nil {
		return fmt.Errorf("put %d keys: %w", total, err)
	}
	return os.WriteFile(mark, []byte(strconv.Itoa(total)), 0o600)
}

func (r *Run) fillBig(ctx context.Context, total int) error {
	n, err := r.start(ctx, r.keptData(), known{key: probe})
	if err != nil {
		return err
	}
	defer n.stop(ctx)
	if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
		return err
	}
	ws := &writes{keys: configmaps, size: bigValue, clients: bigClients}
	before, err := n.revision(ctx)
	if err != nil {
		return err
	}
	out, err := r.drive(ctx, n, plan{clients: bigClients, ops: total / bigClients}, ws.put(r.Values))
	if err != nil {
		return err
	}
	if err := ws.verify(ctx, n, r.Values, result{before, out}); err != nil {
		return err
	}
	if _, err := n.quiet(ctx); err != nil {
		return err
	}
	_, err = n.stop(ctx)
	return err
}
