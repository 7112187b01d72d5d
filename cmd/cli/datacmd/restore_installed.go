package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/selfmanage"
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
			return "The server runs, and waits: " + human.Escape(strings.TrimSuffix(seen.reason, ".")) + ".", false, nil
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

// The code below has the part of "restore --local" for members that manage themselves.

// peers returns this server and the others. Both are empty unless the members manage themselves.
func (in *installation) peers() (own, others selfmanage.Peers, err error) {
	all, err := in.allPeers()
	if err != nil || len(all) == 0 {
		return nil, nil, err
	}
	rank := all.Rank(in.opts.Name)
	if rank < 0 {
		return nil, nil, selfmanage.NotListed(in.opts.Name)
	}
	return all[rank : rank+1], slices.Concat(all[:rank], all[rank+1:]), nil
}

func (in *installation) allPeers() (selfmanage.Peers, error) {
	o := &in.opts
	switch {
	case o.PKIDir != "":
		dir, err := pki.Open(o.PKIDir, o.Machine)
		if err != nil {
			return nil, fmt.Errorf("the server would not start with its pki-dir: %w", err)
		}
		if dir.Evicted() {
			return nil, errors.New("this machine was evicted from its cluster, and serves no clients: run the command on another machine")
		}
		return dir.Peers(), nil
	case o.Peers != "":
		return selfmanage.ParsePeers(o.Peers)
	}
	return nil, nil
}

func namesOf(peers selfmanage.Peers) string {
	var names []string
	for _, p := range peers {
		names = append(names, p.Name)
	}
	return strings.Join(names, ", ")
}

// rejoinCommand returns what the other machines run. Their --dir may be another.
func (in *installation) rejoinCommand() string {
	if in.UnderSystemd {
		return "keelson restore --local --rejoin"
	}
	return "keelson restore --dir DIR --rejoin"
}

// site describes this server for the plans of the picture.
func (in *installation) site() selfmanage.Site {
	return selfmanage.Site{Name: in.opts.Name, Installation: selfmanage.Installation{Packaged: in.UnderSystemd, Dir: in.Dir()}}
}

// mayRestore gathers the picture of the other servers, and returns its warning or its refusal.
func (in *installation) mayRestore(ctx context.Context, others selfmanage.Peers) (warning string, _ error) {
	if len(others) == 0 {
		return "", nil
	}
	warning, refusal := server.Histories(ctx, &in.opts, others).Restoring(in.site())
	return warning, cmp.Or(refusal, ctx.Err()) // after an interruption all servers seem silent
}

// mayRejoin gathers the picture of the servers, and returns the result of Picture.Rejoining.
func (in *installation) mayRejoin(ctx context.Context, servers selfmanage.Peers) (led *peerspb.State, joined bool, _ error) {
	return server.Histories(ctx, &in.opts, servers).Rejoining(picture.Rejoin{Site: in.site(), Witness: in.opts.Witness != ""})
}

type rejoinedJSON struct {
	Changed bool     `json:"changed"`
	OldData []string `json:"old_data,omitempty"`
	Serves  bool     `json:"serves"`
}

// rejoin implements --rejoin.
func (c *restoreCommand) rejoin(ctx context.Context, in *installation) error {
	p := in.p
	if name := p.Flags.FirstGiven("from", "backup-store", "to", "timeline", "new-revision", "alone"); name != "" {
		return command.UsageError("--rejoin takes the data from the other members: remove --%s", name)
	}
	own, others, err := in.peers()
	if err = errors.Join(err, in.checkPaths()); err != nil {
		return err
	}
	if len(others) == 0 {
		return fmt.Errorf("--rejoin is for members that manage themselves, and the settings name no other peer. To restore this server, run: %s", in.command())
	}
	led, joined, err := in.mayRejoin(ctx, slices.Concat(own, others))
	if err != nil {
		return err
	}
	if joined {
		return p.Result(rejoinedJSON{Serves: in.serves()}, fmt.Sprintf("This server is already a member of the same cluster as %s. Nothing was changed.\n"+
			"To replace its data anyway, stop it first.", led.Name))
	}
	p.Note(fmt.Sprintf("%s is a member of cluster %x, at revision %d. This server will take its data from that cluster.", led.Name, led.Cluster, led.Revision))
	p.Note(in.steps("")...)
	if in.opts.StandbyOf != "" {
		p.Note("The settings have standby-of. If it was removed from " + led.Name + " for a restore, remove it here first, or this server will exit.")
	}
	if c.dryRun {
		return p.Result(rejoinedJSON{}, "Nothing was changed.")
	}
	if err := c.confirm(ctx, p); err != nil {
		return err
	}
	if _, err := in.rescue(ctx); err != nil {
		return err
	}
	if err := in.stop(ctx); err != nil {
		return err
	}
	old := restore.Aside{Label: in.label}
	if _, _, err = in.mayRejoin(ctx, others); err == nil { // the question may have taken long
		err = in.makeDirs()
	}
	if err == nil {
		err = targetOf(&in.opts).Vacate(&old)
	}
	if err != nil {
		return in.giveUp(ctx, err)
	}
	state, serves, err := in.start(ctx, false)
	return errors.Join(p.Result(rejoinedJSON{true, old.Dirs, serves}, describeAside(old)+"This server starts empty, and joins the cluster.\n"+state), err)
}

// The code below saves what a running server still has. If its directory was deleted, that is the only copy.

// rescued is such a snapshot. Its name has the revision, so that a later run knows it without a key.
type rescued struct {
	path     string
	revision int64 // the snapshot may have later writes too
}

var rescuedName = regexp.MustCompile(`^\.` + labelPrefix + `[\d-]+-rev(\d+)\.db(\.age)?$`)

// rescueStem returns what the names of the snapshots begin with.
func (in *installation) rescueStem() string {
	if in.opts.Datastore != "" {
		return in.DataDir
	}
	return filepath.Clean(in.opts.DataDir)
}

// newestRescued returns the snapshot with the highest revision that any run has saved. It is zero if there is none.
func (in *installation) newestRescued() (newest rescued) {
	dir, stem := filepath.Split(in.rescueStem())
	entries, _ := os.ReadDir(dir) // it may be missing
	for _, e := range entries {
		rest, ok := strings.CutPrefix(e.Name(), stem)
		if m := rescuedName.FindStringSubmatch(rest); ok && m != nil {
			if revision, err := strconv.ParseInt(m[1], 10, 64); err == nil && revision >= newest.revision {
				newest = rescued{filepath.Join(dir, e.Name()), revision}
			}
		}
	}
	return newest
}

func (in *installation) serves() bool { return in.running != nil && !in.running.Waits() }

// look describes the store that the server has now: it asks the server, or reads the data of a stopped one.
func (in *installation) look(ctx context.Context) (restore.Present, error) {
	if !in.serves() {
		return targetOf(&in.opts).Look(ctx)
	}
	conn, status, err := in.running.Connect(ctx, in.p.Machine)
	if err != nil {
		return restore.Present{}, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	members, err := pb.NewClusterClient(conn).MemberList(ctx, new(pb.MemberListRequest))
	present := restore.Present{Revision: status.GetHeader().GetRevision(), Members: len(members.GetMembers())}
	if err == nil && status.GetLeader() != 0 { // without a leader the request would only time out
		auth, _ := pb.NewAuthClient(conn).AuthStatus(ctx, new(pb.AuthStatusRequest))
		present.HasAuth = auth.GetEnabled()
	}
	return present, err
}

// rescue saves a snapshot, as "snapshot save --lost-quorum" does. The result is zero if no server serves.
func (in *installation) rescue(ctx context.Context) (saved rescued, err error) {
	if in.running, _, err = in.search(); err != nil || !in.serves() { // the question may have taken long
		return rescued{}, err
	}
	conn, status, err := in.running.Connect(ctx, in.p.Machine)
	if err == nil {
		defer conn.Close()
		saved.revision = status.GetHeader().GetRevision()
		saved.path = fmt.Sprintf("%s.%s-rev%d.db", in.rescueStem(), in.label, saved.revision)
		if len(in.opts.BackupRecipients) > 0 {
			saved.path += ".age"
		}
		err = in.download(ctx, conn, saved.path)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return rescued{}, errors.New("interrupted: nothing was changed")
	case err != nil:
		return rescued{}, fmt.Errorf("save what the server still has: %w\nNothing was changed. Save it elsewhere with 'keelson snapshot save --local "+
			"--lost-quorum FILE', or skip the snapshot. Then stop the server, and run the command again", etcdclient.PlainError(err))
	}
	in.p.Note("Saved what the server has in " + saved.path + ".")
	return saved, nil
}

// download encrypts on the way, so that no disk gets the plain snapshot.
func (in *installation) download(ctx context.Context, conn grpc.ClientConnInterface, path string) (err error) {
	uid, gid, err := in.Owner()
	if err != nil {
		return err
	}
	file, err := os.OpenFile(path+partSuffix, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600) // root must not follow a link of the server's user
	if err != nil {
		return err
	}
	_ = file.Chown(uid, gid) // only root can do that, and only root needs to
	defer func() {
		if err != nil {
			_ = os.Remove(file.Name()) // it is gone if only the last sync has failed
		}
		err = errors.Join(err, file.Close())
	}()
	var to io.Writer = file
	finish := func() error { return nil }
	if len(in.opts.BackupRecipients) > 0 {
		recipients, err := agekeys.Recipients(in.opts.BackupRecipients)
		if err != nil {
			return err
		}
		sealed, err := age.Encrypt(file, recipients...)
		if err != nil {
			return err
		}
		to, finish = sealed, sealed.Close
	}
	defer in.p.Progress().Clear()
	show := in.p.Progress().Meter(display.Bytes)
	if _, err := etcdclient.Download(etcdclient.AcceptOld(ctx), conn, to, func(done, total int64) { show("saving", done, total) }); err != nil {
		return err
	}
	if err := errors.Join(finish(), disk.SyncFile(file)); err != nil {
		return err
	}
	return datadir.Rename(file.Name(), path)
}
