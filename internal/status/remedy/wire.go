package remedy

import (
	"encoding/json"
	"slices"
	"unicode/utf8"
)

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
