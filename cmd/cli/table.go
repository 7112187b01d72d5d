package cli

import (
	"slices"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/datacmd"
	"github.com/keelson-io/keelson/cmd/cli/setupcmd"
)

// group is a heading of "keelson help", with its commands.
type group struct {
	title    string
	commands []*command.Command
}

// The commands that run others get them here, because their packages do not know each other.
var (
	setupTools       = setupcmd.Tools{Migrate: datacmd.RunMigration, Status: Status}
	cmdInit, cmdJoin = setupcmd.Init(setupTools), setupcmd.Join(setupTools)
)

// table returns all commands. A new command needs its own file, and an entry here.
func table() []group {
	return []group{
		{"Run a server", []*command.Command{
			cmdInit, cmdJoin,
			Serve,
			Kine, KineRelease, KineDrop, KineAccept,
			Host,
		}},
		{"Read and write keys", []*command.Command{Get, Put, Del, Watch}},
		{"Manage", []*command.Command{
			Status,
			Top,
			Size,
			Quota, QuotaSet, QuotaList, QuotaRemove,
			Member, MemberList, MemberAdd, MemberRemove, MemberPromote,
			MemberResize, MemberRecover, MemberAccept, setupcmd.MemberInvite, setupcmd.MemberEvict,
			setupcmd.Cert, setupcmd.CertIssue, setupcmd.CertList, setupcmd.CertRevoke, setupcmd.CertRotateCA,
			StoreGroup, StoreCreate, StoreList, StoreShow, StoreSet, StoreSuspend, StoreResume,
			StoreDelete, StoreRestore, StoreAccept, StoreRecover,
			StoreReclaim,
			datacmd.StoreHeal,
		}},
		{"Back up and restore", []*command.Command{
			datacmd.Backup, datacmd.BackupList, datacmd.BackupVerify, datacmd.BackupAccept, datacmd.BackupHeal,
			datacmd.Restore,
			datacmd.History,
			datacmd.Rewind,
			datacmd.At,
			datacmd.Snapshot, datacmd.SnapshotSave, datacmd.SnapshotStatus, datacmd.SnapshotRestore,
		}},
		{"Migrate and repair", []*command.Command{
			datacmd.Migrate,
			datacmd.Cutover,
			datacmd.Check,
			datacmd.Repair,
			Reclaim,
			datacmd.Datastore, datacmd.DatastoreAccept,
		}},
		{"About", []*command.Command{cmdHelp, Version, cmdCompletion}},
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
	if c == Host { // its help shows only a few of the server's flags
		c = Serve
	}
	all := []string{"--help"}
	for _, name := range c.FlagNames() {
		if len(name) > 1 {
			all = append(all, "--"+name)
		}
	}
	return all
}
