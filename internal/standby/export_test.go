package standby

var CompactionOf = compactionOf
