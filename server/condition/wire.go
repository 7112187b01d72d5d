package condition

import (
	"encoding/json"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the two forms in which a condition leaves its process: a message, and JSON. Servers and commands of 0.6 read both.

// Message returns the condition for an overview.
func (c Condition) Message() *usagepb.Condition {
	text, command := c.Released()
	return &usagepb.Condition{
		Name: string(c.Name), Severity: string(c.Severity()), SinceUnixMs: max(c.Since.UnixMilli(), 0),
		Text: strings.ToValidUTF8(c.Text, "\ufffd"), Remedy: strings.ToValidUTF8(text, "\ufffd"),
		Command: Words[[]byte](command), Reason: string(c.Reason), Plan: c.Plan.Encode(),
	}
}

// FromMessage is the reverse of Message.
func FromMessage(m *usagepb.Condition) Condition {
	c := Condition{Name: Name(m.Name), Text: m.Text, Reason: reason.Reason(m.Reason)}
	if c.Name.Rank() < 0 {
		c.severity = Severity(m.Severity)
	}
	if len(m.Plan) > 0 || c.Name.Rank() < 0 { // otherwise the remedy only repeats the catalog
		c.Plan = remedy.Decode(m.Plan, m.Remedy, Words[string](m.Command))
	}
	if m.SinceUnixMs > 0 {
		c.Since = time.UnixMilli(m.SinceUnixMs).UTC()
	}
	return c
}

// Connected returns the condition as a command shows it. The flags are those with which the command has reached the store.
// Only then does its JSON have a command for a shell, and always a plan.
func (c Condition) Connected(flags []string) Condition {
	c.Plan, c.client = c.Plan.Connected(flags), true
	return c
}

// jsonForm is what scripts read in the output of keelson status. It is also in a server's info file and view, and in a host's findings.
type jsonForm struct {
	Store    string          `json:"store,omitempty"`
	Name     Name            `json:"name"`
	Severity Severity        `json:"severity"`
	Since    time.Time       `json:"since,omitzero"`
	Servers  []string        `json:"servers,omitzero"`
	Text     string          `json:"text"`
	Remedy   string          `json:"remedy"`
	Plan     json.RawMessage `json:"plan,omitempty"`
	Reason   reason.Reason   `json:"reason,omitempty"`
	// Command is a line for a shell. A server of 0.6 has a list of words there, and refuses a line from another server.
	Command any `json:"command,omitempty"`
}

// MarshalJSON implements json.Marshaler.
func (c Condition) MarshalJSON() ([]byte, error) {
	form := jsonForm{Store: c.Store, Name: c.Name, Severity: c.Severity(), Since: c.Since, Servers: c.Servers, Text: c.Text}
	if !c.client {
		form.Remedy, form.Plan, form.Reason = c.FullRemedy(), c.Plan.Encode(), c.Reason
		return json.Marshal(form)
	}
	text, command := c.Released()
	form.Remedy, form.Plan = text, c.ways().Encode()
	if len(command) > 0 {
		form.Command = remedy.Words(command).String()
	}
	return json.Marshal(form)
}

// UnmarshalJSON implements json.Unmarshaler.
func (c *Condition) UnmarshalJSON(data []byte) error {
	var form jsonForm
	if err := json.Unmarshal(data, &form); err != nil {
		return err
	}
	*c = FromMessage(&usagepb.Condition{Name: string(form.Name), Severity: string(form.Severity), Text: form.Text, Remedy: form.Remedy, Plan: form.Plan})
	c.Store, c.Since, c.Servers, c.Reason = form.Store, form.Since, form.Servers, form.Reason
	return nil
}
