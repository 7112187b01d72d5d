package healthcmd

import (
	"strings"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/status/health"
)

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
	for prose, command := range reason.Commands(remedy) {
		if wrap(prose); command != "" {
			lines = append(lines, "  "+command)
		}
	}
	return lines
}
