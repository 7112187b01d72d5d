package health

import "testing"

func TestSentence(t *testing.T) {
	for text, want := range map[string]string{"a disk is full": "A disk is full.", "node2 serves": "node2 serves.", "db.example is down": "db.example is down."} {
		if got := Sentence(text); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
