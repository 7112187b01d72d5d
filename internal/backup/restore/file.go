package restore

import (
	"context"
	"errors"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/config"
)

// copyFile copies all rows of a state that is a file.
func (r *restoration) copyFile(ctx context.Context, state *source.State, open opener) (end drivers.End, err error) {
	o := Options{Members: r.members, Machine: r.machine, DropAlarms: !r.AsIs, waive: r.waiver(state), pending: &r.pending}
	if r.Revision != 0 {
		o.Bump = r.Revision - state.At.Revision
	}
	if r.Progress != nil {
		var total int64
		for _, err := range state.File.Rows() {
			if err != nil {
				return end, err
			}
			total++
		}
		o.Progress = func(done int64) { r.Progress(stepWrite, done, total) }
		o.Proved = func(done int64) { r.Progress(stepReadBack, done, total) }
	}
	r.result.Alarms = len(state.File.Meta().Alarms)
	end, r.result.Summary, err = writeAndProve(ctx, open, state.File, o)
	return end, err
}

// Dir is Target.Restore for a caller that has an open file and a member's data directory. It restores the file as it is.
func Dir(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (Summary, error) {
	inDir := *opts
	inDir.Datastore = ""
	result, err := Target{Flags: &inDir, Logger: logger}.Restore(ctx, o.request(f))
	return result.Summary, err
}

// Database is like Dir for a new log in Postgres. No members are restored: the servers that start on the log create a new cluster.
func Database(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (Summary, error) {
	if opts.Datastore == "" {
		return Summary{}, errors.New("--datastore is missing")
	}
	result, err := Target{Flags: opts, Logger: logger}.Restore(ctx, o.request(f))
	return result.Summary, err
}

func (o Options) request(f *etcdfile.File) Request {
	r := Request{From: source.FromFile(f, ""), AsIs: true, Term: o.Term}
	if o.Bump > 0 {
		r.Revision = f.Meta().Revision + o.Bump
	}
	if o.Progress == nil && o.Proved == nil {
		return r
	}
	r.Progress = func(step string, done, _ int64) {
		switch {
		case step == stepWrite && o.Progress != nil:
			o.Progress(done)
		case step == stepReadBack && o.Proved != nil:
			o.Proved(done)
		}
	}
	return r
}
