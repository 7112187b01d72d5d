package health

import (
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
)

// StoreMessages converts conditions for the response of a host.
func StoreMessages(conditions []condition.Condition) (all []*adminpb.StoreCondition) {
	valid := func(text string) string { return strings.ToValidUTF8(text, "\ufffd") } // one binary key would fail the whole response
	for _, c := range conditions {
		m := c.Message()
		sent := &adminpb.StoreCondition{
			Store: valid(c.Store), Name: m.Name, Severity: m.Severity, Since: m.SinceUnixMs / time.Second.Milliseconds(),
			Text: m.Text, Remedy: valid(c.FullRemedy()), Action: m.Remedy, Plan: m.Plan,
		}
		for _, word := range m.Command {
			sent.Command = append(sent.Command, valid(string(word)))
		}
		all = append(all, sent)
	}
	return all
}

// FromStoreMessage converts one result of StoreMessages back.
func FromStoreMessage(m *adminpb.StoreCondition) condition.Condition {
	c := condition.FromMessage(&usagepb.Condition{
		Name: m.Name, Severity: m.Severity, SinceUnixMs: m.Since * time.Second.Milliseconds(),
		Text: m.Text, Remedy: m.Action, Command: condition.Words[[]byte](m.Command), Plan: m.Plan,
	})
	c.Store = m.Store
	return c
}

// OfHost returns the conditions of a host and of its stores, the most urgent first. The flags lead a command to that host.
func OfHost(list *adminpb.StoreListResponse, flags []string) []condition.Condition {
	messages := slices.Clone(list.Host.GetConditions())
	for _, s := range list.Stores {
		messages = append(messages, slices.Concat(s.Conditions, s.Advice)...)
	}
	all := []condition.Condition{}
	for _, m := range messages {
		all = append(all, FromStoreMessage(m).Connected(flags))
	}
	Sort(all)
	return all
}

// AnswerOf is the reverse of PromiseMessages, for a hosted store. why explains each promise for which the store shows no evidence.
func AnswerOf(messages []*usagepb.Promise, why string) condition.Answer {
	answer := condition.Answer{}
	for _, m := range messages {
		e := EvidenceOf(m)
		if e.State == "" {
			e = condition.Evidence{State: condition.NotShown, Text: why}
		}
		answer[condition.Promise(m.Name)] = e
	}
	return answer
}
