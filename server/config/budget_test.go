package config

import (
	"strings"
	"testing"
)

// A budget below the smallest answer that needs room is a size whose unit was forgotten.
func TestTinyAnswerBudgetIsRefused(t *testing.T) {
	for value, refused := range map[string]bool{"512": true, "512kB": true, "1MiB": false, "512MiB": false, "0": false, "-1": false} {
		_, _, err := Load(Input{Args: []string{"--answer-budget-bytes=" + value}})
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "512MiB") {
			t.Errorf("%s: %v", value, err)
		}
	}
}
