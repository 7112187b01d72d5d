package embed_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// TestNoTracing checks that a program that does not import embed/tracing has no OpenTelemetry, and refuses the flag.
func TestNoTracing(t *testing.T) {
	_, err := embed.Start(t.Context(), embed.Config{Memory: true, Flags: []string{"--enable-distributed-tracing"}})
	assert.Fails(t, err, `import _ "github.com/keelson-io/keelson/embed/tracing"`)
	path, err := os.Executable()
	assert.OK(t, err)
	program, err := os.ReadFile(path)
	assert.OK(t, err)
	// The names are joined at run time. Otherwise the program would contain them because of this test.
	has := func(host, pkg string) bool { return bytes.Contains(program, append([]byte(host), pkg...)) }
	assert.Equal(t, has("go.etcd.io/", "etcd/api"), true)
	assert.Equal(t, has("go.opentelemetry.io/", "otel"), false)
}
