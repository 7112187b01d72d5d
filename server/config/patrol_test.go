package config

import (
	"strings"
	"testing"
	"time"
)

func TestPatrolInterval(t *testing.T) {
	for want, in := range map[time.Duration]Input{
		168 * time.Hour: {},
		0:               {Args: []string{"--patrol-interval=0"}},
		48 * time.Hour:  {Environ: []string{"KEELSON_PATROL_INTERVAL=2d"}},
	} {
		if o, _ := load(t, in); o.PatrolInterval != want {
			t.Errorf("%+v gives %v, want %v", in, o.PatrolInterval, want)
		}
	}
	for _, value := range []string{"-1h", "1ms"} {
		if _, _, err := Load(Input{Args: []string{"--patrol-interval=" + value}}); err == nil || !strings.Contains(err.Error(), "--patrol-interval must") {
			t.Errorf("%s: got %v", value, err)
		}
	}
}
