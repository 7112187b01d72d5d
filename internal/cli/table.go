package cli

import (
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/cli/certcmd"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/datacmd"
	"github.com/keelson-io/keelson/internal/cli/healthcmd"
	"github.com/keelson-io/keelson/internal/cli/keycmd"
	"github.com/keelson-io/keelson/internal/cli/membercmd"
	"github.com/keelson-io/keelson/internal/cli/pastcmd"
	"github.com/keelson-io/keelson/internal/cli/servecmd"
	"github.com/keelson-io/keelson/internal/cli/setupcmd"
	"github.com/keelson-io/keelson/internal/cli/storecmd"
)

// group is a heading of "keelson help", with its commands.
type group struct {
	title    string
	commands []*command.Command
}

// The commands that run others get them here, because their packages do not know each other.
var (
	setupTools       = setupcmd.Tools{Migrate: datacmd.RunMigration, Status: healthcmd.Status}
	cmdInit, cmdJoin = setupcmd.Init(setupTools), setupcmd.Join(setupTools)
)

// table returns all commands. A new command needs its own file, and an entry here.
func table() []group {
	return []group{
		{"Run a server", []*command.Command{
			cmdInit, cmdJoin,
			servecmd.Serve,
			servecmd.Kine, servecmd.KineRelease, servecmd.KineDrop, servecmd.KineAccept,
			servecmd.Host,
		}},
		{"Read and write keys", []*command.Command{keycmd.Get, keycmd.Put, keycmd.Del, keycmd.Watch}},
		{"Manage", []*command.Command{
			healthcmd.Status,
			keycmd.Top,
			keycmd.Size,
			keycmd.Quota, keycmd.QuotaSet, keycmd.QuotaList, keycmd.QuotaRemove,
			membercmd.Member, membercmd.MemberList, membercmd.MemberAdd, membercmd.MemberRemove, membercmd.MemberPromote,
			membercmd.MemberResize, membercmd.MemberRecover, membercmd.MemberAccept, certcmd.MemberInvite, certcmd.MemberEvict,
			certcmd.Cert, certcmd.CertIssue, certcmd.CertList, certcmd.CertRevoke, certcmd.CertRotateCA,
			storecmd.Store, storecmd.StoreCreate, storecmd.StoreList, storecmd.StoreShow, storecmd.StoreSet, storecmd.StoreSuspend, storecmd.StoreResume,
			storecmd.StoreDelete, storecmd.StoreRestore, storecmd.StoreAccept, storecmd.StoreRecover,
			storecmd.StoreReclaim,
			pastcmd.StoreHeal,
		}},
		{"Back up and restore", []*command.Command{
			pastcmd.Backup, pastcmd.BackupList, pastcmd.BackupVerify, pastcmd.BackupAccept, pastcmd.BackupHeal,
			pastcmd.Restore,
			pastcmd.History,
			pastcmd.Rewind,
			pastcmd.At,
			pastcmd.Snapshot, pastcmd.SnapshotSave, pastcmd.SnapshotStatus, pastcmd.SnapshotRestore,
		}},
		{"Migrate and repair", []*command.Command{
			datacmd.Migrate,
			datacmd.Cutover,
			datacmd.Check,
			datacmd.Repair,
			healthcmd.Reclaim,
			datacmd.Datastore, datacmd.DatastoreAccept,
		}},
		{"About", []*command.Command{cmdHelp, servecmd.Version, cmdCompletion}},
	}
}

func allCommands() (all []*command.Command) {
	for _, g := range table() {
		all = append(all, g.commands...)
	}
	return all
}

// lookup returns the command with the longest name that args begin with, and the other arguments. The command is nil if there is none.
func lookup(args []string) (found *command.Command, rest []string) {
	rest = args
	for _, c := range allCommands() {
		words := strings.Fields(c.Name)
		if n := len(words); n <= len(args) && slices.Equal(words, args[:n]) && len(args)-n < len(rest) {
			found, rest = c, args[n:]
		}
	}
	return found, rest
}

// children returns the commands that have one more word than the named one. The name "" is the program itself.
func children(name string) []*command.Command {
	return slices.DeleteFunc(allCommands(), func(c *command.Command) bool { return c.Name != join(name, lastWord(c)) })
}

func lastWord(c *command.Command) string { return c.Name[strings.LastIndexByte(c.Name, ' ')+1:] }

func join(name, word string) string { return strings.TrimSpace(name + " " + word) }

// wordsAfter returns the fixed words that may follow a command.
func wordsAfter(name string) (words []string) {
	if name == "help" {
		name = ""
	}
	for _, c := range children(name) {
		words = append(words, lastWord(c))
	}
	if c, _ := lookup(strings.Fields(name)); c != nil {
		words = append(words, c.Choices...)
	}
	return words
}

// longFlags returns a command's flags with their two dashes.
func longFlags(c *command.Command) []string {
	if c == servecmd.Host { // its help shows only a few of the server's flags
		c = servecmd.Serve
	}
	all := []string{"--help"}
	for _, name := range c.FlagNames() {
		if len(name) > 1 {
			all = append(all, "--"+name)
		}
	}
	return all
}
