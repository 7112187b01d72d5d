package datacmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// Restore is "keelson restore".
var Restore = &command.Command{
	Name:    "restore",
	Brief:   "restore from a backup",
	Summary: "Restore a server's data from a backup or a snapshot.",
	Examples: [2]string{
		"keelson restore --local --to 14:02 --dry-run",
		"keelson restore --from /mnt/backups --data-dir /var/lib/keelson",
	},
	Usage: []string{
		"--local [--to MOMENT] [--from SOURCE] [--yes] [flags]",
		"--local --rejoin [--yes]",
		"--from SOURCE --data-dir DIR [--to MOMENT] [flags]",
		"--from SOURCE --datastore URL [--to MOMENT] [flags]",
	},
	Details: `The command restores the newest data, or the point in time that --to names. If SOURCE is a directory or a bucket, the
command uses the continuous backup there, or the newest snapshot if there is no continuous backup. A snapshot can only be restored
as a whole. A server with --restore-if-empty restores its continuous backup automatically, without this command.

Stop every kube-apiserver and the old server first. The restore raises the revision far above every revision in the source, and
compacts up to the new revision, so that all clients relist. Alarms are not restored.

Existing data is never overwritten: DIR must be missing or empty. The command writes the new data to DIR/restoring, and verifies
it before moving it into place. If that directory is left behind, the next restore removes it. The source is never changed.

The command asks for confirmation if it would skip newer data in the source: a newer snapshot, or writes in another timeline
(another history of the same store). Without a terminal it exits with 1 instead. To accept that loss, give --timeline, or a
revision as --to. It also asks if the restore would turn authentication off. To accept that, give --yes.

For a cluster, restore one member first. The command prints the flags for restoring the other members. If the cluster runs with
--peers (the server flag that lists all its servers), restore only the first peer in that list, unless you use --local or --dir
(see below). The first peer starts serving only after all other peers have joined it. If a machine is lost and so cannot join,
restore any one peer with --alone instead: that peer serves immediately.

The command ignores the server's environment variables, except KEELSON_PEERS and the variables that locate and decrypt the backup.

--local restores the server that is installed on this machine, and --dir restores the server that was set up in that directory.
The command finds the backup, its credentials and decryption key, and the data through the server's settings. It shows its plan
and asks for confirmation. It then saves a snapshot of the running server, stops the service, restores, moves the old data aside,
and starts the service. With --dir, you stop and start the server yourself. With --local or --dir, you can restore any one member
of a cluster, not only the first peer. Stop the other members first, and afterwards run the command with --rejoin on each of them.

If you combine --local with --data-dir or --datastore, the command restores a separate copy there, and takes only the backup
settings from the installed server.`,
	MaxArgs:   command.AnyNumber,
	Synonyms:  []string{"backup restore"},
	NewRunner: func() command.Runner { return new(restoreCommand) },
}

type restoreCommand struct {
	opts    config.Options // the new store's location and member
	source  resolve.Source
	request restore.Request
	dryRun  bool
	others  []string // the names of the other members
	peers   string   // all of --peers; see keepOwnPeer
	dir     string
	yes     bool
	rejoins bool
}

func (c *restoreCommand) Define(f *command.Flags) {
	f.Own("--to MOMENT", resolve.MomentHelp, resolve.SetMomentOrLatest(f, &c.request.At))
	f.DryRun("say what would be restored and how old it is", &c.dryRun)
	f.Own("--new-revision N", "the revision after the restore. For the other members, use the value that the first member's restore printed", &c.request.Revision)
	f.Own("--alone", "with --peers: restore on any one peer, which then serves without waiting for the others. Never start the others on their old data again", &c.request.Alone)
	f.Own("--yes", "do not ask about the plan of --local or --dir, about turning authentication off, or about a source that is one of several etcd members", &c.yes)
	f.Output("one object")
	c.source.Define(f)
	resolve.DefineNewStore(f, &c.opts)
	f.Under("Flags for a server on this machine", func() {
		installed.DefineDir(f, &c.dir)
		f.Own("--rejoin", "with --local or --dir: instead of restoring, move this member's data aside and join the member that was restored", &c.rejoins)
	})
}

func (c *restoreCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if len(args) > 0 {
		return command.UsageError("unexpected argument %q: give the backup as --from, a moment as --to, and the new store as --data-dir", args[0])
	}
	in, err := c.chooseInstallation(ctx, p)
	switch {
	case err != nil:
	case in == nil && !c.dryRun:
		err = resolve.For(p.Flags).RefuseRunning()
	case in == nil:
	case c.rejoins:
		return c.rejoin(ctx, in)
	case isCopy(p.Flags):
		_, err = c.source.UseSettings(&in.opts, in.getenv)
	default:
		return c.replace(ctx, in)
	}
	if err != nil {
		return err
	}
	r := &c.request
	o, err := c.source.Options()
	if err = errors.Join(err, c.check(p.Flags)); err != nil {
		return err
	}
	o.Neighbours = true
	if r.From, err = resolve.FindSource(ctx, p, o); err != nil {
		return err
	}
	defer r.From.Close()
	r.From.Careful = !c.yes
	r.SeveralMembers = len(c.others) > 0
	r.Opened = func(s *source.State) { c.announce(p, s) }
	if c.dryRun {
		return c.preview(ctx, p)
	}
	result, err := restoreTo(ctx, p, &c.opts, *r)
	if source.PassesOver(err) {
		r.At.Timeline = askTimeline(ctx, p, err)
		if r.At.Timeline != "" {
			result, err = restoreTo(ctx, p, &c.opts, *r)
		}
	}
	if errors.Is(err, source.ErrUnconfirmed) && p.CanAsk() {
		p.Note("WARNING: " + err.Error() + ".")
		if err = p.Confirm(ctx); err == nil {
			r.From.Careful = false
			result, err = restoreTo(ctx, p, &c.opts, *r)
		}
	}
	if err != nil {
		return err
	}
	return p.Result(restoredAsJSON(r.From, result), c.report(result))
}

// askTimeline is called with an error for which source.PassesOver holds.
func askTimeline(ctx context.Context, p *command.Program, err error) string {
	return p.Ask(ctx, human.Escape(err.Error())+".\nType the timeline to restore, or nothing to stop: ")
}

func (c *restoreCommand) check(f *command.Flags) (err error) {
	if c.request.Alone {
		if err := c.keepOwnPeer(f); err != nil {
			return err
		}
	}
	if !c.dryRun {
		err = refuseGuess(f)
	}
	if err = errors.Join(resolve.CheckNewRevision(f, c.request.Revision), err, resolve.CompleteNewStore(f, &c.opts)); err != nil {
		return err
	}
	if c.others, err = c.opts.Others(); err == nil && len(c.others) > 0 && c.opts.Datastore != "" {
		err = command.UsageError("--initial-cluster names other members, but servers that share a --datastore find each other there")
	}
	return err
}

// keepOwnPeer implements --alone: the data are made as if --peers listed only this member.
func (c *restoreCommand) keepOwnPeer(f *command.Flags) error {
	if c.opts.Peers == "" || c.opts.Datastore != "" || f.Given("initial-cluster") {
		return command.UsageError("--alone needs --peers, and is not possible with --datastore or --initial-cluster")
	}
	peers, err := selfmanage.ParsePeers(c.opts.Peers)
	if err != nil {
		return command.UsageError("--peers: %v", err)
	}
	rank := peers.Rank(c.opts.Name)
	if rank < 0 {
		return command.UsageError("--peers does not list %s: give this server's --name", c.opts.Name)
	}
	c.peers = c.opts.Peers
	c.opts.Peers = peers[rank : rank+1].String()
	return nil
}

// refuseGuess returns a usage error if only a variable of the server says where the data belong. The variables for the backup count,
// so the user would expect that one to count too. The server would then not find the restored data.
func refuseGuess(f *command.Flags) error {
	if f.Given("data-dir") || f.Given("datastore") {
		return nil
	}
	for _, name := range []string{"datastore", "data-dir"} {
		for _, v := range config.Variables(name) {
			if f.Program.Getenv(v) != "" {
				return command.UsageError("only the command line says where to restore to, not the variable %s: give --%s", v, name)
			}
		}
	}
	return nil
}

func (c *restoreCommand) announce(p *command.Program, s *source.State) {
	p.Note(s.Notes...)
	switch {
	case c.dryRun:
	case s.Timeline != "":
		p.Note(fmt.Sprintf("Restoring %s of the store %s, timeline %s.", s.At, s.Store, s.Timeline))
	default:
		p.Note("Restoring " + s.Title + ".")
	}
}

func (c *restoreCommand) preview(ctx context.Context, p *command.Program) error {
	r, err := restore.Preview(ctx, c.request)
	if err != nil {
		return err
	}
	var obstacle error
	if isCopy(p.Flags) {
		obstacle = targetOf(&c.opts).CheckVacant(ctx)
	}
	return c.showPreview(p, r, obstacle)
}

func (c *restoreCommand) describePreview(r restore.Result) string {
	from := c.request.From
	return fmt.Sprintf("This would restore %s of the %s %s: %s, %s.\n%s\nThe new store would be at about revision %d.\n", display.Point(r.At),
		from.Noun, human.PrintableName(from.Name), human.Count(r.Keys, "key"), human.Count(r.Leases, "lease"), display.DescribeAge(r.At.Time), r.Revision)
}

// showPreview prints the result of --dry-run. obstacle may be nil.
func (c *restoreCommand) showPreview(p *command.Program, r restore.Result, obstacle error) error {
	text := c.describePreview(r)
	j := restoredAsJSON(c.request.From, r)
	j.Changed = false
	if obstacle != nil {
		j.Obstacle = obstacle.Error()
		text += "The restore would be refused now: " + j.Obstacle + "\n"
		if !strings.Contains(j.Obstacle, "\n") { // otherwise it ends with a command
			text = strings.TrimSuffix(text, "\n") + ".\n"
		}
	}
	return p.Result(j, text+"Nothing was changed.")
}

func describeRestored(r restore.Result, from *source.Source, to *config.Options) string {
	return fmt.Sprintf("Restored %s to %s: %s, %s. All was read back and is equal to the %s.\n%s\n",
		display.Point(r.At), describeDestination(to), human.Count(r.Keys, "key"), human.Count(r.Leases, "lease"), from.Noun, display.DescribeAge(r.At.Time)) +
		fmt.Sprintf("The new store is at revision %d, and compacted there. So watching clients will relist.\n", r.Revision)
}

// report says what was restored, and gives the user's next steps.
func (c *restoreCommand) report(r restore.Result) string {
	var b strings.Builder
	from := c.request.From
	b.WriteString(describeRestored(r, from, &c.opts))
	moment := fmt.Sprintf("--backup-store=%s --timeline=%s --to=%d", r.Store, r.Timeline, r.At.Revision)
	if r.Timeline == "" {
		moment = condition.Command("--from=" + from.Name)
	}
	b.WriteString(describeAlarms(r))
	if len(c.others) > 0 {
		fmt.Fprintf(&b, "\nRestore %s too, with the same Keelson version and the same flags, but each member's own --name and --initial-advertise-peer-urls.\n"+
			"Give them exactly this moment, or the members refuse each other:\n  %s --new-revision=%d\n"+
			"The members raise the revision once more when they start.\n", strings.Join(c.others, ", "), moment, r.Revision)
	}
	server := c.opts
	if c.request.Alone {
		server.Peers = c.peers
		b.WriteString("This member serves at once. Its writes are on one disk until another peer has joined.\n")
	} else if server.Peers != "" {
		b.WriteString("This member serves once the other peers have joined. " + selfmanage.RestoreAlone + ".\n")
	}
	b.WriteString(nextSteps(&server))
	b.WriteString("\nKeep every kube-apiserver stopped until the server responds. If this is only a copy, start it without the original's --backup-to.\n")
	return b.String()
}

// describeAlarms returns the lines about the alarms that a restore has left out.
func describeAlarms(r restore.Result) (lines string) {
	if r.Alarms > 0 {
		lines = fmt.Sprintf("The old store had %s. The new one has none.\n", human.Count(r.Alarms, "alarm"))
	}
	if r.Fenced {
		lines += "A standby had fenced the old store (blocked its writes) in order to take over. If that standby still runs, do not point clients at the " +
			"restored store: both would accept writes (split brain).\n"
	}
	return lines
}

// The code below has what "keelson restore" and "keelson snapshot restore" share.

func targetOf(o *config.Options) restore.Target {
	return restore.Target{Flags: o, Logger: slog.New(slog.DiscardHandler)}
}

// restoreTo restores, and shows the progress on a terminal.
func restoreTo(ctx context.Context, p *command.Program, o *config.Options, request restore.Request) (restore.Result, error) {
	if bar := p.Progress(); bar.Terminal() {
		request.Progress = bar.Meter(display.Rows)
		defer bar.Clear()
	}
	result, err := targetOf(o).Restore(ctx, request)
	if err != nil && ctx.Err() != nil && !errors.Is(err, restore.ErrUnsynced) {
		err = errors.New("interrupted: nothing was restored")
	}
	return result, err
}

type restoredJSON struct {
	Changed        bool       `json:"changed"`
	Source         string     `json:"source"`
	Store          string     `json:"store,omitempty"`
	Timeline       string     `json:"timeline,omitempty"`
	SourceRevision int64      `json:"source_revision"`
	SourceTime     *time.Time `json:"source_time"`
	Revision       int64      `json:"revision"`
	Keys           int64      `json:"keys"`
	Leases         int64      `json:"leases"`
	// Obstacle says in a dry run why the destination would be refused.
	Obstacle string `json:"obstacle,omitempty"`
}

func restoredAsJSON(from *source.Source, r restore.Result) restoredJSON {
	j := restoredJSON{
		Changed: true, Source: from.Name, Timeline: r.Timeline, SourceRevision: r.At.Revision, SourceTime: display.TimeOrNull(r.At.Time),
		Revision: r.Revision, Keys: r.Keys, Leases: r.Leases,
	}
	if r.Store != 0 {
		j.Store = r.Store.String()
	}
	return j
}

func describeDestination(o *config.Options) string {
	if o.Datastore != "" {
		return fmt.Sprintf("the log %s in the database", o.DatastoreName)
	}
	return o.DataDir
}

// nextSteps says how to start the restored server.
func nextSteps(o *config.Options) string {
	if strings.HasSuffix(filepath.Clean(o.DataDir), datadir.KineSuffix) { // a plain server would not keep kine's file current
		return "\nThen start keelson kine, or the program that embeds it, with its usual flags.\n"
	}
	return fmt.Sprintf("%s\nThen start the server with its usual flags. These flags match the restore:\n  %s\n", peersNote(o), strings.Join(serverCommand(o), " \\\n    "))
}

// peersNote says what to do with the other servers of --peers.
func peersNote(o *config.Options) string {
	if o.Peers == "" {
		return ""
	}
	return "\nRestore no other peer. Stop them, and move their data directories away: they join this member when they start.\n"
}

// serverCommand returns the command line that starts a server on the restored data.
func serverCommand(o *config.Options) []string {
	d := config.Default()
	flags := []string{"keelson"}
	add := func(name, value, usual string) {
		if value != usual {
			flags = append(flags, "--"+name+"="+value)
		}
	}
	add("name", o.Name, d.Name)
	if o.Datastore != "" {
		flags = append(flags, "--datastore=URL")
		add("datastore-name", o.DatastoreName, d.DatastoreName)
		add("datastore-password-file", o.DatastorePasswordFile, "")
		return flags
	}
	add("data-dir", o.DataDir, "")
	add("wal-dir", o.WALDir, "")
	if o.Peers != "" {
		peers, _ := selfmanage.ParsePeers(o.Peers) // CompletePeers has checked the list
		return append(flags, "--peers="+peers.String())
	}
	add("initial-cluster", o.InitialCluster, d.InitialCluster)
	add("initial-cluster-token", o.InitialClusterToken, d.InitialClusterToken)
	add("initial-advertise-peer-urls", o.AdvertisePeerURLs.String(), d.AdvertisePeerURLs.String())
	return flags
}
