package pastcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// installation is the installed server on which "restore --local" works.
type installation struct {
	*installed.Layout
	p      *command.Program
	opts   config.Options
	getenv func(string) string // the server's variables
	// running is the server's process when the command began, or nil. active is set if systemd then ran the service, or tried to.
	running *resolve.Server
	active  bool
	// foreign is set if another server runs on this machine, and this one does not.
	foreign bool
	// label is part of the names of what the command keeps.
	label string
}

const labelPrefix = "before-restore-"

func findInstallation(ctx context.Context, p *command.Program, dir string) (_ *installation, err error) {
	found, err := resolve.For(p.Flags).Installed(dir)
	if err != nil {
		return nil, err
	}
	in := &installation{Layout: found.Layout, p: p, opts: found.Options, getenv: found.Getenv}
	in.label = labelPrefix + p.Machine.Now().UTC().Format("20060102-150405")
	if in.active, err = in.Active(ctx); err != nil {
		return nil, err
	}
	in.running, in.foreign, err = in.search()
	return in, err
}

// search returns the process that uses the store of the settings, or nil. It then reports whether other servers run.
func (in *installation) search() (_ *resolve.Server, others bool, _ error) {
	m, err := resolve.For(in.p.Flags).Search()
	if err != nil {
		return nil, false, err
	}
	s := m.With(&in.opts)
	return s, s == nil && len(m.Servers) > 0, nil
}

// checkPaths refuses a relative path, whose meaning depends on the directory in which the server is started, and a link that root
// must not follow.
func (in *installation) checkPaths() error {
	o := &in.opts
	paths := [][2]string{{"backup-to", o.BackupDestination().Dir()}, {"pki-dir", o.PKIDir}}
	if o.Datastore == "" {
		paths = append(paths, [2]string{"data-dir", o.DataDir}, [2]string{"wal-dir", o.WALDir})
	}
	for _, p := range paths {
		if p[1] != "" && !filepath.IsAbs(p[1]) {
			return fmt.Errorf("the server's %s is the relative path %s: make it absolute in %s", p[0], p[1], cmp.Or(o.ConfigFile, in.EnvFile))
		}
	}
	return installed.CheckLinks(o.DataDir, o.WALDir, o.PKIDir)
}

// command returns a command line that works on this installation.
func (in *installation) command(words ...string) string {
	flag := "--local"
	if !in.UnderSystemd {
		flag = "--dir=" + in.StateDir
	}
	return condition.Command(append([]string{"keelson", "restore", flag}, words...)...)
}

// confirm asks the user, unless --yes has answered.
func (c *restoreCommand) confirm(ctx context.Context, p *command.Program) error {
	if c.yes {
		return nil
	}
	return p.Confirm(ctx)
}

// stop stops the service, and fails if the server still runs then. An interruption does not end the wait: the caller must know the state.
func (in *installation) stop(ctx context.Context) error {
	if in.UnderSystemd {
		if in.active {
			in.p.Note("Stopping keelson.service.")
		}
		if err := in.Stop(context.WithoutCancel(ctx)); err != nil {
			return fmt.Errorf("%w. The data was not changed", err)
		}
	}
	s, _, err := in.search()
	if s != nil {
		return fmt.Errorf("%v still runs. Stop it, and run the command again. Its data was not changed", s)
	}
	return err
}

// makeDirs creates the missing directories for the server's user. Their parents may be root's, and then pass on no owner.
func (in *installation) makeDirs() error {
	uid, gid, err := in.Owner()
	if err != nil {
		return err
	}
	for _, dir := range []string{in.StateDir, in.opts.DataDir, in.opts.WALDir} {
		if _, err := os.Lstat(dir); dir == "" || err == nil {
			continue
		}
		err := errors.Join(os.MkdirAll(filepath.Dir(filepath.Clean(dir)), 0o755), os.Mkdir(dir, 0o700))
		if err == nil && os.Geteuid() == 0 {
			err = os.Lchown(dir, uid, gid)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// giveUp is called after a failure that followed the stop. It starts the service again if the old data are in place, and says so.
func (in *installation) giveUp(ctx context.Context, cause error) error {
	ctx = context.WithoutCancel(ctx)
	if errors.Is(cause, restore.ErrUnsynced) || errors.Is(cause, restore.ErrDisplaced) {
		return fmt.Errorf("%w\nThe server is stopped. Do not start it as it is. You can run the command again", cause)
	}
	has, err := targetOf(&in.opts).HasData(ctx)
	switch {
	case err != nil:
		return fmt.Errorf("%w\nThe server is stopped, and its data was not changed. You can run the command again", cause)
	case !has && in.opts.RestoreIfEmpty:
		return fmt.Errorf("%w\nThe server is stopped, and has no data. Run the command again. If the server starts first, for example after a reboot, it "+
			"restores the newest moment", cause)
	case !has:
		return fmt.Errorf("%w\nThe server is stopped, and has no data. Run the command again. If the server starts first, for example after a reboot, it may "+
			"create an empty store", cause)
	case !in.active:
		return fmt.Errorf("%w\nThe old data is in place, and the server is still stopped. You can run the command again", cause)
	}
	if err := in.Resume(ctx); err != nil {
		return fmt.Errorf("%w\nThe old data is in place, but the service is stopped: %w", cause, err)
	}
	return fmt.Errorf("%w\nThe old data is in place, and the service was started on it again. You can run the command again", cause)
}

const (
	pollInterval = 100 * time.Millisecond
	// patience is how long a server may wait for something before the command says so. startLimit is for one that only takes long.
	patience, startLimit = 5 * time.Second, 10 * time.Minute
)

// start starts the service, and returns a sentence on its state. With --dir it returns the line that starts the server.
// It waits until the server serves, unless others must join first.
func (in *installation) start(ctx context.Context, needsOthers bool) (text string, serves bool, _ error) {
	if !in.UnderSystemd {
		return "Start the server:\n  " + in.StartCommand(), false, nil
	}
	in.p.Note("Starting keelson.service.")
	begin := in.Start
	if in.active {
		begin = in.Resume
	}
	if err := begin(context.WithoutCancel(ctx)); err != nil {
		return "", false, fmt.Errorf("%w. Then run: %s", err, in.StartCommand())
	}
	defer in.p.Progress().Clear()
	var waitsSince time.Time
	for began := time.Now(); wait.Sleep(ctx, pollInterval) && time.Since(began) < startLimit; {
		state, err := in.State(ctx)
		if err != nil && ctx.Err() == nil {
			return "", false, err
		}
		if state.Failed() || state.Stopped() && time.Since(began) > patience {
			return "", false, errors.New("the server does not start. See why with: journalctl -u keelson -e")
		}
		seen := in.observe(ctx, state)
		in.p.Progress().Set("waiting for the server")
		switch {
		case seen.serves:
			return "The server is serving.", true, nil
		case seen.reason == "":
			waitsSince = time.Time{}
		case waitsSince.IsZero():
			waitsSince = time.Now()
		case needsOthers && seen.founding, time.Since(waitsSince) > patience:
			return "The server runs, and waits: " + printable.Escape(strings.TrimSuffix(seen.reason, ".")) + ".", false, nil
		}
	}
	return "The service was started, and does not serve yet. Watch it with: keelson status --local", false, nil
}

// observation is the state of a server that was started.
type observation struct {
	serves bool
	// reason says what the server waits for. It is empty while the server only takes long to start.
	reason   string
	founding bool // it waits for the other members to join
}

func (in *installation) observe(ctx context.Context, state installed.State) observation {
	ready := state.Active == "active" // a server with peers is also ready once it waits for them
	s, _, _ := in.search()            // the next round tries again
	switch {
	case s == nil:
		return observation{serves: ready && in.p.Proc == ""}
	case s.Waits() && (ready || s.WaitsFor != ""):
		return observation{reason: s.Reason}
	case s.Waits():
		return observation{}
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	conn, status, err := s.Connect(ctx, in.p.Machine)
	if err != nil { // the command may only lack a login. Without peers, systemd knows
		return observation{serves: ready && in.opts.Peers == "", reason: cmp.Or(state.Status, "it does not respond yet")}
	}
	defer conn.Close()
	if in.opts.Peers == "" || status.Leader == 0 {
		return observation{serves: status.Leader != 0, reason: "it has no leader yet"}
	}
	size, err := sizepb.NewMembershipClient(conn).Size(ctx, new(sizepb.SizeRequest))
	switch code := grpcstatus.Code(err); {
	case code == codes.Unavailable, code == codes.DeadlineExceeded:
		return observation{reason: "it has no quorum yet"}
	case size.GetFounding():
		return observation{founding: true, reason: fmt.Sprintf("the cluster has %d of its %d members, and serves once all have joined", size.Voters, size.Wanted)}
	}
	return observation{serves: true}
}
