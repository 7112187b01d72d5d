package cli

import (
	"cmp"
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
	m := undefinedFlag.FindStringSubmatch(err.Error())
	if m == nil {
		return ""
	}
	if i := slices.IndexFunc(args, func(a string) bool { return slices.Contains(words, a) }); c == nil && i > 0 {
		return fmt.Sprintf("Did you mean 'keelson %s'? Its flags come after it.", args[i])
	}
	if meant := spelling.Closest(m[1], longFlags(cmp.Or(c, servecmd.Serve))); meant != "" {
		return fmt.Sprintf("Did you mean %s?", meant)
	}
	return ""
}

func suggestCommand(parent, word string) string {
	typed := join(parent, word)
	if slices.Contains(reclaimSteps, typed) {
		return "Did you mean 'keelson reclaim'? It compacts, defragments, and disarms NOSPACE. 'keelson status' shows the alarms.\n" +
			fmt.Sprintf("Use 'etcdctl %s' for that step alone.", typed)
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
