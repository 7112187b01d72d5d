// Package cli is the command line of keelson: the table of commands, and all that is made from it.
//
// A command is a value of the type command.Command. table.go lists them. Help, completion, suggestions and docs/reference/commands.md come
// from that list. The commands parse and print, and other packages do the work. Those that set a machine up are in package setupcmd, and
// those for backups and whole stores in package datacmd.
//
// The tests here run whole commands, as a user does.
package cli

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/reason"
	_ "github.com/keelson-io/keelson/internal/destination/s3" // registers the scheme
	"github.com/keelson-io/keelson/server/config"
)

// Main runs the command line of this process, and exits.
func Main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	// After the first signal, restore the default handling. A second signal then kills the process.
	// This helps if the shutdown is stuck waiting for the disk.
	context.AfterFunc(ctx, stop)
	args := os.Args[1:]
	if filepath.Base(os.Args[0]) == "kine" {
		args = append([]string{"kine"}, args...)
	}
	os.Args = config.ShownArguments(os.Args)
	p := &command.Program{Name: filepath.Base(os.Args[0]), Args: args, Environ: os.Environ(), Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr}
	p.Path = os.Args[0]
	p.Proc = "/proc"
	p.Root = "/"
	p.Systemctl = installed.Systemctl
	p.Journalctl = installed.Journalctl
	if c, _ := lookup(args); !isServer(c, args) { // a server does this when it has a log
		machine.FollowMemoryLimit(slog.New(slog.DiscardHandler))
	}
	machine.PaceGC()
	code := Run(ctx, p)
	stop()
	os.Exit(code)
}

// Run runs the command that the arguments name, or else the server. It returns the exit code: 0 for success, 1 for a failure, and 2 for
// wrong usage.
func Run(ctx context.Context, p *command.Program) int {
	args := p.Args
	c, rest := lookup(args)
	var err error
	switch {
	case c != nil && c.NewRunner == nil && c.Foreign == nil:
		err = refuseGroup(p, c, rest)
	case isServer(c, args):
		err = cmp.Or(c, Serve).Run(ctx, p, rest)
	case c != nil:
		err = runCommand(ctx, p, c, rest)
	default:
		err = command.UsageError("there is no command %q", args[0])
	}
	if errors.Is(err, flag.ErrHelp) {
		err = writeHelp(p.Stdout, c)
	}
	if err == nil {
		return 0
	}
	usage := command.IsUsage(err) || errors.As(err, new(source.MismatchError))
	if !errors.Is(err, command.ErrReported) {
		p.Failed()
		printError(p, c, source.Explain(err))
		if usage {
			printUsageHint(p, c, rest, err)
		}
	}
	if usage && p.Name != "kine" { // kine itself exits with 1
		return 2
	}
	return 1
}

// isServer reports whether a command line starts a server. c is its command, or nil.
func isServer(c *command.Command, args []string) bool {
	if c == nil {
		return len(args) == 0 || strings.HasPrefix(args[0], "-")
	}
	return c == Serve || c == Kine || c == Host
}

// runCommand runs a command that is not a server. A file that root creates in it gets the owner of its directory, because the
// server's user could not open a file of root.
func runCommand(ctx context.Context, p *command.Program, c *command.Command, args []string) error {
	end := owner.BeginCommand()
	defer func() {
		if warning := end(); warning != "" {
			p.Warn(c.Name, human.Escape(warning))
		}
	}()
	return c.Run(ctx, p, args)
}

// refuseGroup is called when no valid word follows a command that only holds others.
func refuseGroup(p *command.Program, c *command.Command, args []string) error {
	switch {
	case len(args) == 0:
		return cmp.Or(writeHelp(p.Stdout, c), command.AsUsage(command.ErrReported))
	case slices.Contains([]string{"help", "-h", "-help", "--help"}, args[0]):
		return flag.ErrHelp
	}
	return command.UsageError("unknown command 'keelson %s %s'", c.Name, human.PrintableName(args[0]))
}

// inWords replaces Go's texts for an ended context. gRPC passes them on only as text.
var inWords = strings.NewReplacer(context.DeadlineExceeded.Error(), "no response in time", context.Canceled.Error(), "interrupted")

// printError prints the error of a command. c is nil for the server without the word serve.
func printError(p *command.Program, c *command.Command, err error) {
	switch {
	case c != nil:
		fmt.Fprintf(p.Stderr, "keelson: %s: %s\n", c.Name, strings.TrimPrefix(inWords.Replace(reason.PlainText(p.Message(err))), "keelson: "))
	case errors.Is(err, config.ErrUsage):
		fmt.Fprintln(p.Stderr, err) // as etcd prints it
	default:
		fmt.Fprintln(p.Stderr, "keelson:", err)
	}
}

func printUsageHint(p *command.Program, c *command.Command, args []string, err error) {
	if meant := suggest(c, args, err); meant != "" {
		fmt.Fprintln(p.Stderr, meant)
	}
	switch {
	case c == nil && errors.Is(err, config.ErrUsage):
		fmt.Fprintln(p.Stderr, config.UsageLine)
	case c == nil || c.Name == "help":
		fmt.Fprintln(p.Stderr, "'keelson help' lists all commands.")
	default:
		fmt.Fprintf(p.Stderr, "See 'keelson %s --help'.\n", c.Name)
	}
}

// etcdctlCommands are those of etcdctl that keelson lacks. Keelson serves them all.
var etcdctlCommands = []string{
	"endpoint", "lease", "txn", "auth", "user", "role", "lock", "elect", "move-leader",
	"make-mirror", "member update",
}

// reclaimSteps are the commands of etcdctl that "keelson reclaim" joins.
var reclaimSteps = []string{"defrag", "compaction", "compact", "alarm"}

// undefinedFlag matches the error of a server, which keeps the words of etcd and kine.
var undefinedFlag = regexp.MustCompile(`^flag provided but not defined: -(.+)`)

// suggest returns what the user may have meant, after a command has refused its arguments with err. c is nil for the program itself.
func suggest(c *command.Command, args []string, err error) string {
	parent := ""
	if c != nil && c.Name != "help" {
		parent = c.Name
	}
	words := wordsAfter(parent)
	if len(args) > 0 && args[0] != "" && !strings.HasPrefix(args[0], "-") && !slices.Contains(words, args[0]) {
		if meant := suggestCommand(parent, args[0]); meant != "" {
			return meant
		}
	}
	unknown, ok := errors.AsType[command.UnknownFlagError](err)
	if m := undefinedFlag.FindStringSubmatch(err.Error()); m != nil {
		unknown.Name = m[1]
	} else if !ok {
		return ""
	}
	if i := slices.IndexFunc(args, func(a string) bool { return slices.Contains(words, a) }); c == nil && i > 0 {
		return fmt.Sprintf("Did you mean 'keelson %s'? Its flags come after it.", args[i])
	}
	if meant := similarFlags(unknown.Name, longFlags(cmp.Or(c, Serve))); len(meant) > 0 {
		return fmt.Sprintf("Did you mean %s?", strings.Join(meant, " or "))
	}
	return ""
}

// flagSynonyms maps the flags of other programs, and those that Keelson has removed, to the flags that may be meant.
var flagSynonyms = map[string][]string{
	"y": {"--yes"}, "force": {"--yes"}, "o": {"--write-out"}, "output": {"--write-out"}, "format": {"--write-out"}, "config": {"--config-file"},
	"snapshot": {"--from"}, "backup-to": {"--from"}, "backup-dir": placeFlags, "backup-s3-bucket": placeFlags, "backup-s3-prefix": placeFlags,
}

// placeFlags name a backup: for a command that writes it, and for one that reads it.
var placeFlags = []string{"--backup-to", "--from"}

// similarFlags returns the flag that is spelled like name, or else the shortest few that contain it.
func similarFlags(name string, all []string) []string {
	const most, shortest = 3, 3
	for _, meant := range slices.Concat(flagSynonyms[name], []string{human.DidYouMean(name, all)}) {
		if slices.Contains(all, meant) {
			return []string{meant}
		}
	}
	all = slices.DeleteFunc(all, func(flag string) bool { return len(name) < shortest || !strings.Contains(flag, "-"+name) })
	slices.SortStableFunc(all, func(a, b string) int { return len(a) - len(b) })
	return all[:min(len(all), most)]
}

func suggestCommand(parent, word string) string {
	typed := join(parent, word)
	if slices.Contains(reclaimSteps, typed) {
		return "Did you mean 'keelson reclaim'? It compacts, defragments, and disarms NOSPACE. 'keelson status' shows the alarms.\n" +
			fmt.Sprintf("Use 'etcdctl %s' for that step alone.", typed)
	}
	if typed == "downgrade" {
		return "To go back to an earlier release, restore the snapshot from before the upgrade with that release's binary."
	}
	if slices.Contains(etcdctlCommands, typed) {
		return fmt.Sprintf("Use 'etcdctl %s': it works on Keelson as on etcd.", typed)
	}
	const format = "Did you mean 'keelson %s'?"
	for _, c := range allCommands() {
		if slices.Contains(c.Synonyms, typed) {
			return fmt.Sprintf(format, c.Name)
		}
	}
	words := wordsAfter(parent)
	if meant := human.DidYouMean(word, words); meant != "" {
		return fmt.Sprintf(format, join(parent, meant))
	}
	if i := slices.IndexFunc(words, func(s string) bool { return strings.HasPrefix(s, word) }); i >= 0 {
		return fmt.Sprintf(format, join(parent, words[i]))
	}
	return ""
}
