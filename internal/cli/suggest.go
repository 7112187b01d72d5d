package cli

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/spelling"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/servecmd"
)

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
	if meant := similarFlags(unknown.Name, longFlags(cmp.Or(c, servecmd.Serve))); len(meant) > 0 {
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
	for _, meant := range slices.Concat(flagSynonyms[name], []string{spelling.Closest(name, all)}) {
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
	if meant := spelling.Closest(word, words); meant != "" {
		return fmt.Sprintf(format, join(parent, meant))
	}
	if i := slices.IndexFunc(words, func(s string) bool { return strings.HasPrefix(s, word) }); i >= 0 {
		return fmt.Sprintf(format, join(parent, words[i]))
	}
	return ""
}
