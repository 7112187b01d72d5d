// Package drivers replaces kine's package of the same name. It has only the types that endpoint.Config and sqlite.NewVariant need.
package drivers

// Config names the file for sqlite.NewVariant.
type Config struct {
	// DataSourceName is the path, with the parameters of the SQLite driver.
	DataSourceName string
}

// PeerConfig configures kine's storage driver "t4". Keelson ignores it.
type PeerConfig struct{ BindAddress, AdvertiseAddress string }

// S3Config configures kine's storage driver "t4". Keelson ignores it.
type S3Config struct {
	Bucket, Folder, Endpoint, Region, AccessKey, SecretKey, SessionToken, Profile, CABundle string
}
