package reason

import (
	"iter"
	"regexp"
	"strings"
)

// This file has the decisions by a server's wording. Released servers send these words and nothing else, so they must stay as they are.

// ofOlder returns the reason of an error or of a remedy from a release up to d69cb284.
func ofOlder(text string) Reason {
	switch {
	case strings.HasSuffix(text, "log in, and watch again"):
		return LogInAgain
	case strings.Contains(text, "after the defragmentation the database still has"):
		return StillFull
	case strings.Contains(text, "The last resort is keelson del"):
		return NoSoundCopy
	}
	return ""
}

// OfOlderFinding returns the reason of a condition that a host has stored without one, and without a plan.
func OfOlderFinding(remedy string, command []string) Reason {
	if len(command) > 2 && command[1] == "snapshot" && command[2] == "save" {
		return OnlyCopy
	}
	return ofOlder(remedy)
}

// OlderRemedyOnHost returns the remedy of such a condition with the host's commands in place of the store's.
func OlderRemedyOnHost(remedy, store string) string {
	return strings.NewReplacer("keelson backup heal", "keelson store heal "+store, "keelson reclaim", "keelson store reclaim "+store).Replace(remedy)
}

// OlderMissingMembers returns the names in the text of member_away, which is the only place where 0.5 has them.
func OlderMissingMembers(text string) []string {
	if names, ok := strings.CutPrefix(text, "the server has no connection to "); ok {
		return strings.Split(names, ", ")
	}
	return nil
}

// FromServer reports whether a server has sent an error, and not the connection. The prefix is the only sign that etcd gives.
func FromServer(err error) bool {
	return err != nil && (strings.Contains(err.Error(), "etcdserver:") || strings.Contains(err.Error(), "keelson:"))
}

// DiskFull reports whether an error quotes the system's words for a full disk, as those of etcd and Postgres do.
func DiskFull(err error) bool { return strings.Contains(strings.ToLower(err.Error()), "no space left") }

// A command that needs no connection stands in the text of a remedy, where scripts and released clients look for it.
var (
	// CommandInside matches a remedy that has a whole command in its text. It gets no line break and no full stop.
	CommandInside = regexp.MustCompile(`keelson .*--\S+=|: keelson `)
	// LastCommand matches a remedy that ends with a whole command. One with quotes could not be broken into lines.
	LastCommand = regexp.MustCompile(`^(.*[Rr]un:) (keelson [^']*)$`)
)

// wholeCommand matches a command with flags as condition.Command writes them, and the text that shows where it ends.
var wholeCommand = regexp.MustCompile(`(keelson(?: store restore [\w.-]+|(?: [a-z]+){1,2})(?: --[\w-]+(?:=\S*?)?| '--(?:[^']|'\\'')*')+)(?:$|[.,;] |( (?:as|on|once|and|with)\b))`)

// Commands yields each whole command in a remedy, with the prose before it. The last prose has no command. A command whose end is not
// certain stays in the prose.
func Commands(remedy string) iter.Seq2[string, string] {
	return func(yield func(prose, command string) bool) {
		rest := 0
		for _, at := range wholeCommand.FindAllStringSubmatchIndex(remedy, -1) {
			before := remedy[rest:at[0]]
			if strings.HasSuffix(before, "&& ") || strings.HasSuffix(before, "| ") { // it is part of a longer line
				continue
			}
			if !yield(before, remedy[at[2]:at[3]]) {
				return
			}
			if rest = at[1]; at[4] >= 0 {
				rest = at[4]
			}
		}
		yield(remedy[rest:], "")
	}
}
