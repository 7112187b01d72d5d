package top

import (
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// passage is some prose, and the command to which it leads. Both are safe to print.
type passage struct{ text, command string }

func oneLine(text string) string { return printable.Escape(strings.ReplaceAll(text, "\n", " ")) }

// mainCommand returns the command for a finding's JSON: the plan's released command, or else one that accepts a loss.
// A script may run it without reading the ways.
func mainCommand(plan remedy.Plan) []string {
	if _, command := plan.Released(""); len(command) > 0 {
		return command
	}
	for _, way := range slices.Backward(plan) {
		if len(way.Steps) == 0 {
			continue
		}
		if last := way.Steps[len(way.Steps)-1]; !last.Connects && len(last.Words) > 2 && last.Words[0] == "keelson" && last.Words[2] == "accept" {
			return last.Words
		}
	}
	return nil
}

// joinPassages returns the passages on one line. It leaves out the command apart, if that is the only one.
func joinPassages(all []passage, apart string) string {
	alone := !slices.ContainsFunc(all, func(p passage) bool { return p.command != "" && p.command != apart })
	var parts []string
	for i, p := range all {
		switch {
		case p.command == "":
		case alone && i == len(all)-1:
		case i < len(all)-1:
			p.text += " " + p.command + "."
		default:
			p.text += " " + p.command
		}
		parts = append(parts, p.text)
	}
	return strings.Join(parts, " ")
}
