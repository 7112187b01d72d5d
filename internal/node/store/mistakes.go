package store

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// checkMistakes reports one cause at a time, for as long as it lasts and has lately refused a request.
func (s *Store) checkMistakes(context.Context) []condition.Condition {
	if s.mistakes.TooLarge() {
		return []condition.Condition{{
			Name: condition.ClientsRefused,
			Text: fmt.Sprintf("the server refuses ordinary requests as too large, because its limit is only %d bytes", s.Settings.RequestLimit()),
			Plan: remedy.Do(remedy.Set("max-request-bytes", "1572864").Noting("That is etcd's default, in bytes"), remedy.Restart()),
		}}
	}
	ix := s.Data.Index()
	for _, name := range s.mistakes.Strangers() {
		if !ix.AuthEnabled() || ix.User(name) != nil || s.opts.Auth.PlanForUser == nil {
			continue
		}
		if plan := s.opts.Auth.PlanForUser(name); plan != nil {
			text := "the server refuses the client " + printable.Name(name) + ", because authentication is on, and no user has the name in its certificate"
			return []condition.Condition{{Name: condition.ClientsRefused, Text: text, Plan: plan}}
		}
	}
	return nil
}
