package discovery

import (
	"context"
	"log/slog"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// zapLogger adapts logger for etcd's code.
func zapLogger(logger *slog.Logger) *zap.Logger { return zap.New(core{logger}, zap.AddCaller()) }

// core implements zapcore.Core.
type core struct{ logger *slog.Logger }

func level(l zapcore.Level) slog.Level {
	switch l {
	case zapcore.DebugLevel:
		return slog.LevelDebug
	case zapcore.InfoLevel:
		return slog.LevelInfo
	case zapcore.WarnLevel:
		return slog.LevelWarn
	}
	return slog.LevelError
}

func (c core) Enabled(l zapcore.Level) bool { return c.logger.Enabled(context.Background(), level(l)) }

func (c core) With(fields []zapcore.Field) zapcore.Core { return core{c.logger.With(attrs(fields)...)} }

func (c core) Check(e zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if c.Enabled(e.Level) {
		return checked.AddCore(e, c)
	}
	return checked
}

func (c core) Write(e zapcore.Entry, fields []zapcore.Field) error {
	r := slog.NewRecord(e.Time, level(e.Level), e.Message, e.Caller.PC)
	r.Add(attrs(fields)...)
	return c.logger.Handler().Handle(context.Background(), r)
}

func (core) Sync() error { return nil }

func attrs(fields []zapcore.Field) []any {
	var all []any
	for _, f := range fields {
		m := zapcore.NewMapObjectEncoder()
		f.AddTo(m)
		for key, value := range m.Fields {
			all = append(all, slog.Any(key, value))
		}
	}
	return all
}
