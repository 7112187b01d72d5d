// Package remedy describes what an operator must do, as data. All text of a remedy is rendered from a [Plan].
//
//   - A step has one typed action, and says on which machines it is done. Its note is a fact, and never an instruction.
//   - A first way without an If must do no harm under any cause that looks the same: see [Plan.Sure].
//   - A way that gives up data says so in Loses.
//   - No program decides by the text of a plan. It looks at the steps, or at the reason of the condition.
//   - Only a plan that this release cannot read is text without steps: see [Quote].
//   - Only a step spells a setting, because keelson kine has other flags. A note or the text of a condition describes it in words.
//
// The package knows nothing of servers or conditions. Only the steps in permit.go look at the machine.
// A Plan is a value: no function changes its argument.
package remedy

import (
	"encoding/json"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// Plan lists the ways to end a problem.
type Plan []Way

// Way is a list of steps that ends a problem by itself.
type Way struct {
	// If says when this way is the right one, as in "c is lost for good". It is empty if the way is right in any case.
	If    string `json:"if,omitempty"`
	Steps []Step `json:"steps"`
	// Loses names what the way gives up for good, as in "the writes after revision 7".
	Loses string `json:"loses,omitempty"`
}

// Step is one thing to do. The functions in actions.go make steps.
type Step struct {
	// Machines has the names of the servers on whose machines the step is done, or AllServers. Plan.At fills in the reporting server.
	// It stays empty for a step that can be done from anywhere.
	Machines []string `json:"machines,omitempty"`
	Action   Action   `json:"action"`
	// Target and Value depend on the action.
	Target string `json:"target,omitempty"`
	Value  string `json:"value,omitempty"`
	// File is the file of settings for Set and Unset. It is empty if the server takes flags.
	File string `json:"file,omitempty"`
	// Spelled is the flag or variable for Set and Unset, if it is not the flag that Target names: see Site.Spellings.
	Spelled string `json:"spelled,omitempty"`
	// Words is the command that does the step, if there is one.
	Words Words `json:"words,omitempty"`
	// Connects is set if the command is a client's. Plan.Connected adds the flags with which the reader has reached the store.
	Connects bool `json:"connects,omitempty"`
	// Note is a sentence without its full stop.
	Note string `json:"note,omitempty"`
}

// AllServers stands for every server of the store, in Step.Machines.
const AllServers = "*"

// Do returns a plan with one way.
func Do(steps ...Step) Plan { return Plan{{Steps: steps}} }

// If returns a plan with one way, which is right only in one case.
func If(clause string, steps ...Step) Plan { return Plan{{If: clause, Steps: steps}} }

// OrIf returns the plan with one more way.
func (p Plan) OrIf(clause string, steps ...Step) Plan { return p.Or(If(clause, steps...)) }

// Or returns the ways of both plans.
func (p Plan) Or(other Plan) Plan { return slices.Concat(p, other) }

// Losing returns the plan with a loss for its last way.
func (p Plan) Losing(what string) Plan {
	p = slices.Clone(p)
	p[len(p)-1].Loses = what
	return p
}

// maxSureSteps is what an operator can follow without the manual.
const maxSureSteps = 3

// openChoice matches a word in capitals that the operator must replace, as in --data-dir=DIR.
var openChoice = regexp.MustCompile(`^(--[a-z0-9-]+=)?[A-Z][A-Z_]+$`)

// Sure returns the way that an operator may follow without knowing the cause. That is the first way, if it is short and needs no choice.
func (p Plan) Sure() (_ Way, ok bool) {
	needsChoice := func(s Step) bool {
		return s.Action == ActionSet && openChoice.MatchString(s.Value) || slices.ContainsFunc(s.Words, openChoice.MatchString)
	}
	if len(p) == 0 || p[0].If != "" || len(p[0].Steps) > maxSureSteps || slices.ContainsFunc(p[0].Steps, needsChoice) {
		return Way{}, false
	}
	return p[0], true
}

// On returns the step for these machines.
func (s Step) On(machines ...string) Step {
	s.Machines = machines
	return s
}

// Noting returns the step with a note.
func (s Step) Noting(fact string) Step {
	s.Note = fact
	return s
}

// Noting returns the plan with one more fact at the end of its first way.
func (p Plan) Noting(fact string) Plan {
	if len(p) == 0 {
		return nil
	}
	p = p.Map(func(s Step) Step { return s }) // a copy that may be changed
	last := &p[0].Steps[len(p[0].Steps)-1]
	last.Note = strings.TrimPrefix(last.Note+". "+Capital(fact), ". ")
	return p
}

// Once returns the steps that start a server once with more settings. start is the step Start or Restart, and each setting is a Set.
func Once(server string, start Step, settings ...Step) (steps []Step) {
	var undo []Step
	for _, s := range settings {
		steps, undo = append(steps, s.On(server)), append(undo, Unset(s.Target).On(server))
	}
	return slices.Concat(steps, []Step{start.On(server), Wait(server + " serves")}, undo)
}

// Steps returns the steps of all ways.
func (p Plan) Steps() (all []Step) {
	for _, way := range p {
		all = append(all, way.Steps...)
	}
	return all
}

// Map returns the plan with each step replaced by the result of f.
func (p Plan) Map(f func(Step) Step) Plan {
	p = slices.Clone(p)
	for i := range p {
		p[i].Steps = slices.Clone(p[i].Steps)
		for j, s := range p[i].Steps {
			p[i].Steps[j] = f(s)
		}
	}
	return p
}

// Connected returns the plan with flags added to the commands of clients.
func (p Plan) Connected(flags []string) Plan {
	return p.Map(func(s Step) Step {
		if s.Connects {
			s.Words = slices.Concat(s.Words, flags)
		}
		return s
	})
}

// Without returns the plan without the ways for which drop is true.
func (p Plan) Without(drop func(Way) bool) Plan { return slices.DeleteFunc(slices.Clone(p), drop) }

// Alike reports whether two plans differ only in their machines.
func (p Plan) Alike(other Plan) bool {
	anywhere := func(s Step) Step { return s.On() }
	return reflect.DeepEqual(p.Map(anywhere), other.Map(anywhere))
}

// Merge returns one plan for the machines of both, if the plans are alike. Otherwise it returns p.
func (p Plan) Merge(other Plan) Plan { return p.merge(other, "") }

// MergeShared is like Merge, for a problem that the machines share. One of them runs each command for all.
func (p Plan) MergeShared(other Plan) Plan { return p.merge(other, ActionRun) }

func (p Plan) merge(other Plan, once Action) Plan {
	if !p.Alike(other) {
		return p
	}
	rest := other.Steps()
	return p.Map(func(s Step) Step {
		machines := slices.Concat(s.Machines, rest[0].Machines)
		if rest = rest[1:]; s.Action == once {
			return s
		}
		slices.Sort(machines)
		return s.On(slices.Compact(machines)...)
	})
}

// Site says how the server on a machine is run.
type Site struct {
	Name string
	// File is the server's file of settings, or "" if it takes flags or variables.
	File string
	// Service is the server's unit in systemd, or "".
	Service string
	// Alike is set if the other servers are run in the same way, as they are after keelson init and keelson join with the package.
	Alike bool
	// Spellings is set if the server is not run by keelson serve. It has the flag or variable that stands for each setting, such as
	// --listen-address or KEELSON_BACKUP_TO. It holds for all servers of the store.
	Spellings map[string]string
}

// At returns the plan of a server that runs at a site. It fills in the machine, the file of settings, and the commands of systemd.
func (p Plan) At(site Site) Plan {
	return p.Map(func(s Step) Step {
		remote := s.Connects || s.Target == Database || len(s.Words) > 0 && s.Words[0] == "kubectl"
		if len(s.Machines) == 0 && actions[s.Action].local && !remote && site.Name != "" {
			s.Machines = []string{site.Name}
		}
		if s.Action == ActionSet || s.Action == ActionUnset {
			s.Spelled = site.Spellings[s.Target]
			if site.File != "" { // a server with such a file ignores its flags. On another machine the file may be elsewhere
				s.File = filepath.Base(site.File)
			}
		}
		if own := len(s.Machines) == 0 || slices.Equal(s.Machines, []string{site.Name}); !own && !site.Alike {
			return s
		}
		switch s.Action {
		case ActionStart, ActionStop, ActionRestart:
			if site.Service != "" {
				s.Words = Words{"systemctl", string(s.Action), site.Service}
			}
		case ActionSet, ActionUnset:
			s.File = site.File
		}
		return s
	})
}

// The code below has version 1 of a plan's JSON. A new action or field needs no new version, because the released fields travel beside
// each plan: a reader that does not know an action quotes those. Any other change needs a new field in each message that has a plan.

// Encode returns the plan's JSON, or nil for an empty plan.
func (p Plan) Encode() []byte {
	if len(p) == 0 {
		return nil
	}
	data, _ := json.Marshal(p) // it has only text
	return data
}

// Decode returns the plan of a message. It quotes the released fields if the plan is missing, or has an action that is unknown here.
func Decode(data []byte, text string, command []string) Plan {
	var p Plan
	unknown := func(s Step) bool { return actions[s.Action].phrase == "" }
	empty := func(w Way) bool { return len(w.Steps) == 0 }
	if json.Unmarshal(data, &p) != nil || len(p) == 0 || slices.ContainsFunc(p, empty) || slices.ContainsFunc(p.Steps(), unknown) {
		return Quote(text, command)
	}
	return p
}

// binaryWord is the JSON of a word that is not UTF-8.
type binaryWord struct {
	Base64 []byte `json:"base64"`
}

// MarshalJSON implements json.Marshaler.
func (w Words) MarshalJSON() ([]byte, error) {
	all := make([]any, len(w))
	for i, word := range w {
		if all[i] = word; !utf8.ValidString(word) {
			all[i] = binaryWord{[]byte(word)}
		}
	}
	return json.Marshal(all)
}

// UnmarshalJSON implements json.Unmarshaler.
func (w *Words) UnmarshalJSON(data []byte) error {
	var all []json.RawMessage
	if err := json.Unmarshal(data, &all); err != nil {
		return err
	}
	*w = make(Words, len(all))
	for i, raw := range all {
		if json.Unmarshal(raw, &(*w)[i]) == nil {
			continue
		}
		var word binaryWord
		if err := json.Unmarshal(raw, &word); err != nil {
			return err
		}
		(*w)[i] = string(word.Base64)
	}
	return nil
}
