package healthcmd

import (
	"regexp"
	"strings"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/service/health"
)

// wholeCommand matches a command with flags as condition.Command writes them, and the text that shows where it ends.
var wholeCommand = regexp.MustCompile(`(keelson(?: store restore [\w.-]+|(?: [a-z]+){1,2})(?: --[\w-]+(?:=\S*?)?| '--(?:[^']|'\\'')*')+)(?:$|[.,;] |( (?:as|on|once|and|with)\b))`)

// remedyLines wraps a remedy, and gives each command a line of its own. If the end of a command is not certain, its line stays whole.
func remedyLines(remedy string) (lines []string) {
	wrap := func(prose string) {
		if reason.CommandInside.MatchString(prose) {
			lines = append(lines, prose)
		} else if prose = strings.TrimSpace(prose); prose != "" {
			lines = append(lines, display.Wrap(prose, textWidth)...)
		}
	}
	if !reason.CommandInside.MatchString(remedy) {
		wrap(health.Sentence(remedy))
		return lines
	}
	rest := 0
	for _, at := range wholeCommand.FindAllStringSubmatchIndex(remedy, -1) {
		before, command := remedy[rest:at[0]], remedy[at[2]:at[3]]
		if strings.HasSuffix(before, "&& ") || strings.HasSuffix(before, "| ") { // it is part of a longer line
			continue
		}
		wrap(before)
		lines = append(lines, "  "+command)
		if rest = at[1]; at[4] >= 0 {
			rest = at[4]
		}
	}
	wrap(remedy[rest:])
	return lines
}
