// Loads the modules of the console. Every page also works without them.

import "./copy.js";
import "./dialogs.js";
import "./jump.js";
import "./keys.js";
import "./live.js";
import "./swap.js";
import "./times.js";

document.documentElement.classList.add("scripted");
